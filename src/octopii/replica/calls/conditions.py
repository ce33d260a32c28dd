"""Accepts commands with conditions: finds out whose idempotency key it is, and reduces key and command to hashes.

A key belongs to the name in a client's certificate. Members share one principal, because a program that runs on each of
them may repeat a call on any. Without TLS everybody shares it: a retry may come from another address.
"""

from functools import partial
from hashlib import blake2b

import msgspec

from octopii.errors import NotApplied
from octopii.replica.calls.upgrades import ClusterUpgrades, UpgradeCoordinator
from octopii.replica.core.actions import Origin
from octopii.replica.core.local_node import LocalNode
from octopii.typed.commands import CommandTable, decode_call, split_prefix
from octopii.version import CONDITIONS_VERSION
from octopii.wire.access import is_node_principal
from octopii.wire.entries import ConditionalBatch, ConditionalStoreBatch, HashedKey, StoreBatch
from octopii.wire.requests import Propose, ProposeConditional

MAX_NORMALIZED_BYTES = 64 << 10
"""Larger typed calls are compared by their bytes. Decoding them would take the node's thread too long."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class ConditionalProposals:
    """Turns requests into batches, and passes them on once the versions that they need are active."""

    def __init__(self, node: LocalNode, upgrades: UpgradeCoordinator, cluster_upgrades: ClusterUpgrades) -> None:
        self._node = node
        self._upgrades = upgrades
        self._cluster_upgrades = cluster_upgrades

    def propose(self, origin: Origin, request: ProposeConditional, principal: str) -> None:
        """Accept or refuse a request of the client `principal`."""
        node, given, key = self._node, request.batch, request.conditions.key
        for_store, hashed = isinstance(given, StoreBatch), None
        if key is not None:
            if len(given.commands) != 1:
                error = NotApplied(f"an idempotency key is for one command, not for {len(given.commands)}")
                node.outbox.reply(origin, node.leadership.failure(error, request.request_id))
                return
            if not node.config.uses_tls or is_node_principal(principal):
                principal = key.principal
            table, command = node.directory.state_machine.commands, given.commands[0]
            command = command if table is None or for_store else _normalized_call(command, table)
            command_hash = _hash(command, 8, person=b"store" if for_store else b"")
            hashed = HashedKey(_hash(_encode((principal, key.key)), 16), command_hash, key.request_hash)
        batch = (ConditionalStoreBatch if for_store else ConditionalBatch)(
            session=given.session, base_sequence=given.base_sequence, acked=given.acked, commands=given.commands,
            key=hashed, fence=request.conditions.fence,
        )  # fmt: skip
        upgrades = self._cluster_upgrades if for_store else self._upgrades
        accept = partial(upgrades.propose, min_version=request.min_version)
        self._cluster_upgrades.propose(
            origin, Propose(request.request_id, batch), min_version=CONDITIONS_VERSION, accept=accept
        )


def _hash(data: bytes, size: int, *, person: bytes = b"") -> bytes:
    return blake2b(data, digest_size=size, person=person).digest()


def _normalized_call(command: bytes, table: CommandTable) -> bytes:
    """Return the same bytes for typed calls with equal arguments: dicts in any order, and 5.0 for 5.

    Defaults at the end do not count, because a deploy between two tries may have added their parameters.
    """
    if len(command) > MAX_NORMALIZED_BYTES:
        return command
    prefix, call = split_prefix(command)
    try:
        name, arguments = decode_call(call)
        values = [_encode(_normalized(each)) for each in msgspec.msgpack.decode(arguments, type=list)]
        defaults = table.encoded_defaults(prefix + name)
        while (default := defaults.get(len(values) - 1)) and values[-1] == _encode(_normalized(_decode(default))):
            values.pop()
        return prefix.encode() + _encode((name, values))
    except (ValueError, TypeError, OverflowError, RecursionError):  # no typed call
        return command


def _normalized(value: object) -> object:
    if isinstance(value, list):
        return [_normalized(each) for each in value]
    if isinstance(value, dict):
        return {key: _normalized(value[key]) for key in sorted(value, key=_encode)}
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 1 << 63 else value
