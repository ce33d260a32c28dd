"""Advice that several parts give, or recognise, in the same words."""

from typing import Final

DEV_VARIABLE: Final = "_OCTOPII_DEV"
"""`octopii dev` sets this environment variable for its node, and for no other process. It is not a setting."""

CORRECT_AND_SAVE: Final = "correct the code and save it, and octopii dev restarts the node"
"""What the node of `octopii dev` advises if a command halts it, or does not return."""

WAIT_FOR_REPLAY: Final = "octopii dev restarts the node to accept the replay"
"""What that node says if it cannot check the commands that it has applied again."""


def removal_advice(member: int) -> str:
    """What to do about a lost member. It may have answered any command, so no switch can do without the old program."""
    return f"if node {member} is lost and you want to deploy without it, first run: octopii member remove {member}"


def list_entries(indexes: frozenset[int]) -> str:
    """Return the entries as a part of a sentence."""
    return " and ".join(f"entry {index}" for index in sorted(indexes))


def skip_advice(skipped: frozenset[int]) -> str:
    """What to add to the advice to skip an entry, on a node that skips these already. One may be a wrong index."""
    if not skipped:
        return ""
    return (
        f". This node was started to skip {list_entries(skipped)}: keep each entry that an earlier message has "
        "told you to skip, and remove any other, because its commands may have been acknowledged"
    )
