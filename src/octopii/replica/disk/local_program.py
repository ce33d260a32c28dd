"""The names under which a starting node knows its program, and whose commands it may run.

**The second name.** Up to release 1.8, a class without transactions needed no keyword. Now it has to say
`transactional=False`, and these words change the hash of its code, and so the name of its program. If that made it
another program, it could not replay the log of a killed cluster, or an archive, and the earlier code no longer starts.
So such a program also counts as the same code without the keyword:

- It has a second hash, `Program.code_without_keyword`. Whoever compares a hash in stored data with the program's has
  to accept all of `Program.codes`. `CheckpointStore` does that once, when it reads the checkpoint.
- A name that Octopii derives begins with the hash, so the program has a second name too. While the log names the
  program like that, the node runs its commands, and reports that name to the other members (`LocalProgram.name_like`).
  So the upgrade is no deploy, and the cluster keeps the earlier name until its next one.
- The second name ends for a node that has served under the name with the keyword; see `_name_without_keyword`.
"""

import math

from octopii.config import Config
from octopii.program import Program, ProgramName
from octopii.replica.apply.gate import LocalProgram
from octopii.replica.disk.checkpoint import Checkpoint
from octopii.replica.disk.compatibility import DEFAULT_CLASS

ANY_PROGRAM = "unnamed"
"""The program of a node without `rolling_deploys`, or with unknown code. Such nodes count as running the same."""


def describe_local_program(
    config: Config, program: Program, saved: Checkpoint, *, is_only_member: bool, last_index: int, follows_until: int
) -> LocalProgram:
    """Describe the program of a node whose directory has the checkpoint `saved`, and a log up to `last_index`."""
    # Only a name that is derived from the code proves that two members run the same code.
    is_exact = bool(config.rolling_deploys and program.code and not config.program)
    if is_exact:
        name = ProgramName.from_program(program)
        name_without_keyword = _name_without_keyword(program, saved)
    else:
        name = ProgramName(config.program or ANY_PROGRAM)
        name_without_keyword = ""

    # The log may name a program without its packages. The checkpoint then still shows that they have changed.
    served_as = ProgramName.parse(saved.program)
    has_served = served_as.base in (name.base, name_without_keyword)
    had_other_packages = is_exact and has_served and served_as.packages not in ("", name.packages)

    return LocalProgram(
        name=name.base,
        node_id=config.node_id,
        is_exact=is_exact,
        replays_until=_replays_until(config, is_only_member=is_only_member, last_index=last_index),
        diverged_until=saved.diverged_until,
        packages=name.packages,
        had_other_packages=had_other_packages,
        was_named=bool(saved.program),
        follows_until=follows_until,
        code=program.code,
        has_default_class=program.name == DEFAULT_CLASS,
        code_without_keyword=program.code_without_keyword,
        name_without_keyword=name_without_keyword,
    )


def _name_without_keyword(program: Program, saved: Checkpoint) -> str:
    """Return the second name of a program, without its packages; empty if it has none on this node."""
    if not program.code_without_keyword:
        return ""
    # Release 1.8 accepted the keyword too, but took the edited class for another program. A node that serves under the
    # name with the keyword may have come there by such a deploy. Its log then has both names, and it has to replay the
    # switch between them as a switch.
    has_name_with_keyword = ProgramName.parse(saved.program).base == ProgramName.from_program(program).base
    if has_name_with_keyword and not saved.is_standby:
        return ""
    return ProgramName.from_program(program, program.code_without_keyword).base


def _replays_until(config: Config, *, is_only_member: bool, last_index: int) -> float:
    """Return the entry up to which a node also runs the commands of other programs."""
    if config.accept_replay:
        return math.inf
    if is_only_member:
        # A node without other members checks a replay against its checkpoint, because nobody else has answered.
        return last_index
    return 0  # other members may have acknowledged results that this node cannot check
