"""Compares a replay outside a node with the receipts and verdicts in its log."""

from collections.abc import Iterable

from octopii.errors import ConfigError
from octopii.raft import Entry
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.items import items_of
from octopii.replica.apply.receipts import Contradiction
from octopii.replica.apply.write_digests import Judgement, differing_writes
from octopii.wire.entries import LeaderVerdict, Receipt


def check_acknowledged(applier: Applier, later: Iterable[Entry], *, is_archive: bool = False) -> bool:
    """Raise `ConfigError` if a finished replay differs from what the cluster has acknowledged.

    `later` are the entries that it has left out. They may have the receipt or the verdict for its last commands.
    Returns whether receipts cover all commands.
    """
    state = applier.state
    for entry in later:
        if not (state.receipts.state.open or state.writes.awaited):
            break
        for item in items_of(entry):
            if isinstance(item, Receipt):
                state.receipts.check(item, entry.index)
            elif isinstance(item, LeaderVerdict):
                state.writes.judge(entry.index, item)

    found = state.receipts.contradiction or _from_verdict(state.writes.overruled)
    # The caller has asked for a different state from the first skipped entry on.
    if found is not None and all(found.last < skipped for skipped in applier.skipped):
        remedies = ["use the code, packages, files and variables that it had, and any --skip-entry"]
        if advice := applier.state_machine.clock.octopii_environment.effects.replay_advice:
            remedies.insert(0, advice)
        if is_archive:  # one generation can have the commands of two environments
            remedies.append(
                "if a restart has changed them, export a node's data directory, or export the newest state when "
                "octopii status no longer says that a snapshot is due"
            )
        if state.receipts.contradiction:  # a verdict does not tell where the difference begins
            condition = ", if the earlier environment gets no further," if is_archive else ""
            remedies.append(f"or{condition} give up the later writes with --until {found.first - 1}")
        raise ConfigError(
            f"the commands up to entry {found.last} have a different effect here than the cluster has acknowledged, in "
            f"{found.differences}; {'; '.join(remedies)}; or pass --accept-replay, which changes acknowledged writes",
            field="state_machine",
        )
    return state.receipts.checked_index >= applier.last_command_index


def _from_verdict(judgement: Judgement | None) -> Contradiction | None:
    if judgement is None:
        return None
    own = judgement.own
    keys = [key for key, _ in differing_writes([own, judgement.right])]
    return Contradiction(own.index, own.index, judgement.at, keys, own.digest != judgement.verdict.digest)
