"""Words the reports of a divergence: what differs between members, and what may be the cause."""

import enum
from collections.abc import Iterable

import msgspec

from octopii.environment.effects import RESULT_MARK
from octopii.replica.apply.write_digests import MAX_NAMED_FIELDS, Column, Comparison, differing_writes, field_names
from octopii.replica.core.local_node import LocalNode
from octopii.replica.integrity.suspects import Suspects

RESULTS_BYTES = 8
"""The first bytes of a digest, which cover the results. Those that cover the state follow."""

REPLICATED_SOURCES = (
    "compare the environment variables and files of the hosts; if they agree, check that commands take the time from "
    "self.clock and random values from self.rng, and that SQL functions are deterministic"
)


def name_nodes(members: Iterable[int]) -> str:
    """Return "node 1" or "nodes 1, 2"."""
    ids = sorted(members)
    return f"node{'s' * (len(ids) > 1)} {', '.join(map(str, ids))}"


def describe_hash_seeds(node: LocalNode) -> str:
    """Return the beginning of a list of causes; empty unless two members are known to have different seeds."""
    groups: dict[int, list[int]] = {}
    for member in sorted(node.directory.membership.members.by_id):
        if fingerprint := node.hash_seeds.get(member):
            groups.setdefault(fingerprint, []).append(member)
    if len(groups) < 2:
        return ""
    listed = " | ".join(map(name_nodes, groups.values()))
    return (
        f"the members have different hash seeds ({listed}), so if a command loops over a set, use sorted(), or start "
        "all with the same number in PYTHONHASHSEED; "
    )


class DifferenceKind(enum.Enum):
    """How the programs of members differ. The value has the words for that, and those for one member."""

    CODE = "ran different code", "ran"
    RUNTIME = "ran different versions of Python, SQLite or installed packages", "ran"
    HISTORY = "have run different code, and changed it at different entries", "after entry"


class ProgramDifference(msgspec.Struct, frozen=True):
    """What each member has had."""

    kind: DifferenceKind
    by_member: dict[int, object]

    def __str__(self) -> str:
        summary, verb = self.kind.value
        members = (f"node {member} {verb} {value}" for member, value in self.by_member.items())
        return f"they {summary} ({', '.join(members)})"


def compare_programs(node: LocalNode, members: Iterable[int], *, after: int) -> ProgramDifference | None:
    """Return how the code of these members has differed since an entry; None if it has not, as far as is known."""
    known = node.programs
    programs = [(member, known[member]) for member in sorted(members) if member in known and known[member].code]
    if len({each.code for _, each in programs}) > 1:
        return ProgramDifference(DifferenceKind.CODE, {member: each.code for member, each in programs})
    if len({each.runtime for _, each in programs}) > 1:
        return ProgramDifference(DifferenceKind.RUNTIME, {member: each.runtime for member, each in programs})
    if len({max(each.since, after) for _, each in programs}) > 1:
        return ProgramDifference(DifferenceKind.HISTORY, {member: each.since for member, each in programs})
    return None


def describe_member(suspects: Suspects, member: int, own: Comparison, right: list[Comparison], whom: str) -> str:
    """Say how the digests of a member differ from the right ones, those of `whom`; empty if they agree."""
    found = []
    if own.digest != right[0].digest:
        what = "results" if own.digest[:RESULTS_BYTES] != right[0].digest[:RESULTS_BYTES] else "state"
        found.append(f"its {what} differ from those of {whom}")
    if columns := differing_writes([own, *right]):
        found.append(f"compared with {whom}, it {describe_writes(suspects, member, own.index, columns)}")
    return "; ".join(found)


def describe_writes(suspects: Suspects, member: int, index: int, columns: list[Column]) -> str:
    """Say which fields or results differ, and with which commands that began."""
    written = field_names(key for key, _ in columns if RESULT_MARK not in key)
    names = written or field_names(key for key, _ in columns)
    fields = ", ".join(map(repr, names[:MAX_NAMED_FIELDS])) + (" and others" if names[MAX_NAMED_FIELDS:] else "")
    began = suspects.describe(member, index, baseline=min(index - 1, *(since for _, since in columns)))
    if not written:
        return f"returned different results from {fields}; {began}"
    return f"wrote different values to the {'fields' if names[1:] else 'field'} {fields}; {began}"
