"""Counts the members' digests of one entry as votes. These are pure functions."""

import enum
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from octopii.replica.apply.write_digests import Column, Comparison

Vote = tuple[object, ...]
"""Equal for members that agree in everything."""


class NoMajority(enum.Enum):
    """Why a count has no winner."""

    YET = enum.auto()
    POSSIBLE = enum.auto()
    """Not even the digests that may still arrive can make one."""


def count_votes(votes: Mapping[int, Vote], groups: Iterable[Collection[int]], awaited: set[int]) -> Vote | NoMajority:
    """Return the vote that has a majority in each group of voters. A joint membership has two groups.

    `awaited` are the voters whose digests may still arrive.
    """
    assert not awaited & votes.keys(), "a member votes once"
    winner = None
    for voters in filter(None, groups):
        known = Counter(votes[voter] for voter in voters if voter in votes)
        vote, count = known.most_common(1)[0] if known else (None, 0)
        if 2 * (count + len(awaited.intersection(voters))) <= len(voters):
            return NoMajority.POSSIBLE
        if 2 * count <= len(voters) or winner not in (None, vote):
            return NoMajority.YET
        winner = vote
    return NoMajority.YET if winner is None else winner


def cast_votes(reports: dict[int, Comparison], differing: list[Column]) -> dict[int, Vote]:
    """Return the vote of each member. `differing` are the digests of writes in which they differ.

    A member has none if it lacks a digest that is needed to tell two others apart: it cannot know which is right.
    """
    votes: dict[int, Vote] = {member: (each.digest,) for member, each in reports.items()}
    for values in sorted((column_values(reports, column) for column in differing), key=len, reverse=True):
        refined = {member: (*vote, values.get(member)) for member, vote in votes.items()}
        if len({refined[member] for member in values}) > len({votes[member] for member in values}):
            votes = refined
    return {member: vote for member, vote in votes.items() if None not in vote}


def column_values(reports: dict[int, Comparison], column: Column) -> dict[int, int]:
    """Return a digest of writes, for each member that has it."""
    key, since = column
    return {member: each.writes[key][since] for member, each in reports.items() if since in each.writes.get(key, ())}
