"""Typed state under cluster version 1, which copies each value that a command touches.

Entries have to replay as they ran. Their outcomes depend on details of these copies, such as the order of a set of
integers in a dataclass. So the behaviour of this package must not change. From cluster version 2 on,
`octopii.typed.tracking` holds the state.
"""
