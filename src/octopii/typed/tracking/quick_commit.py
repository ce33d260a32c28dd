"""The end of a command that has only stored, moved and removed items of containers.

It is a shortcut through `Commit`, with no rules of its own. It accepts only commands that `Commit` accepts without a
warning, and leaves the same state and hashes. At the first doubt it gives up, before it has changed anything, and
`Commit` runs instead. So every error and every warning comes from there, and it does not matter which of the two a
replica takes. tests/typed/test_quick_commit.py compares them.
"""

from typing import Any

from xxhash import xxh3_64_intdigest

from octopii.typed.tracking.admission import Unusual, admission
from octopii.typed.tracking.nodes import MISSING, Tracker, detach, encode, find_node


def commit_quickly(tracker: Tracker) -> bool:
    """Commit and return True. Otherwise the state is as it was, and `tracker.changed` is complete."""
    if tracker.dict_writes:
        if _commit_dict_writes(tracker):
            return True
        tracker.mark_dict_writes()
    for node in tracker.changed:
        change, declared_type = node._change, node._type
        if change.before is not None and (node is tracker.root or declared_type.layout is not None):
            return False  # a field of the state or of a record has been assigned
        if change.has_unchecked_items or (declared_type.is_rechecked and node is not tracker.root):
            return False
    return not tracker.changed or _commit_containers(tracker)


def _commit_dict_writes(tracker: Tracker) -> bool:
    """Commit the most frequent case: each key is written once, nothing moves, and what goes has not been written to."""
    writes = tracker.dict_writes
    if writes[0][3] is MISSING and len(writes) > 1:  # a move begins like this
        return False
    copies: dict[int, Any] = {}
    work = []
    try:
        for node, key, old, new in writes:
            if node.get(key, MISSING) is not new:
                raise Unusual
            difference, child = 0, None
            if old is not MISSING:
                if (child := find_node(old)) is None or (child._type.has_children and len(writes) > 1):
                    raise Unusual  # another write may be within it
                difference -= xxh3_64_intdigest(encode((key, child._hash)))
            if new is not MISSING:
                item_type = node._type.item
                new, summary = (item_type.admit or admission(item_type))(new, node, key, copies)
                difference += xxh3_64_intdigest(encode((key, summary)))
            work.append((node, key, new, difference, child))
    except Exception:  # noqa: BLE001  (if it is an error of the user, `Commit` finds it too)
        _drop(copies, tracker)
        return False

    for node, key, new, difference, child in work:
        if new is not MISSING:
            node._replace(key, new)
        node._add_hash(difference)
        if child is not None:
            detach([child], tracker)
    return True


def _commit_containers(tracker: Tracker) -> bool:
    """Commit any writes to dicts and sequences, unless a value that goes or moves has a change itself.

    The hash of a container is a sum, with one term for each value and its key. The first two steps work out how these
    sums change, and may give up. Only the third step changes the state.
    """
    # 1. Find all values that have left their places. A value may turn up again in any container, so this comes first.
    removed: dict[int, Any] = {}  # their nodes, by the `id` of the value
    containers = []  # each changed container with its new values, and what the removals do to its hash
    for node in tracker.changed:
        if node._change.before is None:  # only something below this node has changed
            continue
        gone, added = node._difference(node._change.before)
        hash_difference = 0
        for key, value in gone:
            # An immutable value, such as the None of `Item | None`, has no node with a hash to subtract. `Commit`
            # hashes the value itself.
            child = find_node(value)
            if child is None or child._change is not None:
                return False
            removed[id(value)] = child
            hash_difference -= xxh3_64_intdigest(encode((key if node._has_keys else None, child._hash)))
        if gone or added:
            containers.append((node, added, hash_difference))

    # 2. A new value that was removed elsewhere has only moved, and keeps its node and its hash. Any other new value is
    # checked, and gets a tracked copy.
    copies: dict[int, Any] = {}
    moves = []
    updates = []
    try:
        for node, added, hash_difference in containers:
            item_type = node._type.item
            for at, (key, value) in enumerate(added):
                place = key if node._has_keys else None
                if removed and id(value) in removed:
                    child = removed.pop(id(value))
                    # The value was checked only for the type of its old place. And a value of a recursive type may be
                    # too deep at its new place, which only the copy that `Commit` makes can find out.
                    if child._type.hint != item_type.hint or item_type.field_type.is_recursive:
                        raise Unusual
                    moves.append((child, item_type, node, place))
                    summary = child._hash
                else:
                    copy, summary = (item_type.admit or admission(item_type))(value, node, place, copies)
                    added[at] = key, copy
                hash_difference += xxh3_64_intdigest(encode((place, summary)))
            updates.append((node, added, hash_difference))
    except Exception:  # noqa: BLE001  (if it is an error of the user, `Commit` finds it too)
        _drop(copies, tracker)
        return False

    # 3. Put the values in their places. What is still in `removed` has not turned up again, so it leaves the state.
    for child, item_type, node, place in moves:
        child._type = item_type
        child._parent = node
        child._key = place
    for node, added, hash_difference in updates:
        for key, value in added:
            node._replace(key, value)
        node._add_hash(hash_difference)
    if removed:
        detach(list(removed.values()), tracker)
    return True


def _drop(copies: dict[int, Any], tracker: Tracker) -> None:
    """Detach the tracked copies that a commit has made before it gave up."""
    for copy in copies.values():
        if copy._is_compact:
            tracker.compact_records -= 1
        copy._detach()
