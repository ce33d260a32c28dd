"""Tracks what commands write to the state, to check it, undo it, hash it, and keep it out of running snapshots.

The state is a tree of ordinary Python objects. Each mutable one has a `Node`, which knows its parent and its declared
type. Reads cost nothing extra. Every write first calls `Node._touch`, and then adds its inverse to the journal:

    dicts, lists, sets, deques   are subclasses, and their own nodes (dicts.py, sequences.py, sets.py)
    records                      keep their class, whose `__setattr__` finds the node (records.py)
    `heapq`                      writes from C, so its functions are wrapped (heaps.py)

A valid immutable value is *final* at once, and updates the hashes from its node up to the field.

A mutable value that a command stores is *pending*: it stays the command's own object, which it may go on changing. When
the command ends, a `Commit` (commit.py) checks the changed part of the tree. Only then it replaces pending values with
tracked copies. A value that has merely moved keeps its node.

Two shortcuts make the usual case cheaper, and change nothing else:

    quick_commit.py   ends a command that has only stored, moved or removed items, with the functions of admission.py
    compact.py        lets the `__dict__` of a simple dataclass be its node

If a class has bounds of pydantic, bounded_state.py checks them between the two steps of the commit.

Between two commands:

1. The state is exactly what a snapshot would restore, and no mutable object is in it twice.
2. The hash of each node depends only on its contents, not on the writes that led to them. So a restored replica, and a
   program that was refactored, report the same differences of hashes as the others.

A write usually costs the same in a large state as in a small one. These cost time in proportion to the size of a value:

- the first ordered use of a set, and the first removal from a dict, after a start;
- the first write to a nested container while a snapshot is being written;
- `pop` on a set that the same command has stored, and moving a value of a recursive type.

Attributes of nodes begin with an underscore, because users hold containers. They are shared within this package.
"""
