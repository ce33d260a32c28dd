"""Puts into words what a simulated cluster does, for scenario files.

The output of a command begins with its events. Each stands between the entries before and after it:

    e2 by 1: batch of A         node 1, as leader, sends a new entry with these items (docs/internals/wire-format.md)
    e2 is lost                  another leader has logged something else in its place
    snapshot of e2 to 3         the leader offers node 3 a snapshot of the state after this entry
    A gets 100                  a call ends

It ends with what has changed in the status of the nodes, and with the calls that have not ended:

    committed up to e2                      the leader's `commit_index`
    3: follower, standby with new, ready    `role`; `deploy.state` and `deploy.program`; `not_ready` or `halted_at`
    A waits

All of this comes from messages, results and the status, and none from the internals of a replica. The entries that
are shown have numbers of their own, so that another entry for sessions or members changes no transcript.
"""

import json
from collections.abc import Callable
from typing import Any, NamedTuple

from octopii.raft import Entry, EntryKind, Message
from octopii.sim import ClientCall
from octopii.wire import entries
from octopii.wire.peer_messages import SnapshotOffer
from octopii.wire.peers import NodeMessage
from octopii.wire.requests import StatusRequest
from tests.replica.clusters import Cluster
from tests.replica.scenario_programs import name_from_hash

HIDDEN_ITEMS = (
    entries.Bootstrap,
    entries.BindStorage,
    entries.ActivateVersion,
    entries.SetResultChecks,
    entries.OpenSession,
    entries.CloseSession,
    entries.CompareDigests,
    entries.ExpireLeases,
)
"""Items that are no step of a deploy or of receipts. Any other item is shown, at least by the name of its class."""


def items_from_entry(entry: Entry) -> list[entries.EntryItem]:
    """Return the items of an entry; those of the Raft core have none."""
    has_items = entry.kind is EntryKind.NORMAL and entry.data
    return entries.decode_entry(entry.data).items if has_items else []


class ShownEntry(NamedTuple):
    label: str
    log_index: int


class Transcript:
    """Collects the output of one command at a time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._events: list[str] = []
        self._unordered: list[str] = []  # the results and offers since the last new entry
        self._calls: dict[str, ClientCall] = {}  # by the name of the caller
        self._sent_entries: set[tuple[int, int]] = set()  # by term and index
        self._sent_offers: set[tuple[int, int, int]] = set()  # by term, index and receiver
        self._log: list[ShownEntry] = []  # without lost entries
        self._entry_count = 0  # with lost entries, so that no label has two meanings
        self._shown_commit: list[str] = []  # empty while there is no leader
        self._shown_nodes: list[str] = []

    def on_call(self, caller: str, call: ClientCall, decode: Callable[[bytes], object]) -> None:
        """A caller has begun its only call."""
        assert caller not in self._calls, f"{caller} has called before"

        def on_end(_: ClientCall) -> None:
            outcome = type(call.error).__name__ if call.error else decode(call.result[0])
            self._unordered.append(f"{caller} gets {outcome}")

        self._calls[caller] = call
        call.on_end = on_end

    def on_message(self, source: int, target: int, message: NodeMessage) -> None:
        """A node sends a message. An entry or an offer is shown only the first time."""
        if isinstance(message, Message):
            for entry in message.entries:
                if (entry.term, entry.index) not in self._sent_entries:
                    self._sent_entries.add((entry.term, entry.index))
                    self._on_new_entry(source, entry)
        elif isinstance(message, SnapshotOffer):
            offer = message.term, message.index, target
            if offer not in self._sent_offers:
                self._sent_offers.add(offer)
                self._unordered.append(f"snapshot of {self._label(message.index)} to {target}")

    def forget_nodes(self) -> None:
        """Let the output of this command have all nodes."""
        self._shown_nodes = []

    def finish_command(self) -> list[str]:
        """Return the output since the last command."""
        commit, nodes = self._summarize()
        self._flush_unordered()
        changes = [line for line in commit + nodes if line not in self._shown_commit + self._shown_nodes]
        waiting = [f"{caller} waits" for caller, call in self._calls.items() if not call.done]
        output = self._events + changes + waiting
        self._events = []
        self._shown_commit = commit
        self._shown_nodes = nodes
        return output

    def _add_log_event(self, line: str) -> None:
        self._flush_unordered()
        self._events.append(line)

    def _flush_unordered(self) -> None:
        """Results and offers between two entries can come in any order, so they are sorted."""
        self._events += sorted(self._unordered)
        self._unordered = []

    # --- the log ------------------------------------------------------------------------------------------------

    def _on_new_entry(self, leader: int, entry: Entry) -> None:
        for lost in [each for each in self._log if each.log_index >= entry.index]:
            self._log.remove(lost)
            self._add_log_event(f"{lost.label} is lost")
        if text := self._describe_entry(entry):
            self._entry_count += 1
            label = f"e{self._entry_count}"
            self._log.append(ShownEntry(label, entry.index))
            self._add_log_event(f"{label} by {leader}: {text}")

    def _label(self, index: int) -> str:
        """Return the label of the last shown entry up to a log index."""
        return next((each.label for each in reversed(self._log) if each.log_index <= index), "the start")

    def _describe_entry(self, entry: Entry) -> str:
        """Return what an entry has; "" if it is hidden."""
        if not entry.data:
            is_bootstrap = not self._log
            return "" if is_bootstrap else "empty, to begin its term"
        items = [item for item in items_from_entry(entry) if not isinstance(item, HIDDEN_ITEMS)]
        return ", ".join(map(self._describe_item, items))

    def _describe_item(self, item: entries.EntryItem) -> str:
        match item:
            case entries.CommandBatch():
                number = item.session, item.base_sequence
                (caller,) = (name for name, call in self._calls.items() if number in call.numbers)
                return f"batch of {caller}"
            case entries.Receipt():
                return f"receipt for {self._label(item.index)}"
            case entries.NameProgram():
                return f"name the program {name_from_hash(item.program)}"
            case entries.SetHold():
                return f"hold commands for {name_from_hash(item.program)}" if item.program else "go on"
            case entries.SwitchProgram():
                program = name_from_hash(item.program)
                return f"switch the program to {program}, which inherits the state at {self._label(item.base)}"
            case entries.SetPrecopy():
                return f"begin a pre-copy for {name_from_hash(item.program)}" if item.program else "end the pre-copy"
            case entries.Effects():
                return f"effects up to {self._label(item.last)}"
            case _:
                return type(item).__name__

    # --- the status ---------------------------------------------------------------------------------------------

    def _summarize(self) -> tuple[list[str], list[str]]:
        """Return a line for the leader's commit index, if there is a leader, and a line for each node."""
        commit = []
        nodes = []
        for node in self._cluster.nodes.values():
            if not node.up:
                nodes.append(f"{node.id}: down")
                continue
            status = json.loads(self._cluster.reply(node, StatusRequest(1)).body)
            nodes.append(f"{node.id}: {self._describe_node(status)}")
            if status["role"] == "leader":
                commit.append(f"committed up to {self._label(status['commit_index'])}")
        return commit, nodes

    def _describe_node(self, status: dict[str, Any]) -> str:
        deploy = status["deploy"]
        facts = [status["role"], f"{deploy['state']} with {name_from_hash(deploy['program'])}"]
        if deploy["precopy"]:
            facts.append(f"pre-copy {deploy['precopy']['phase']}")
        if deploy["held_for"]:
            facts.append(f"held for {name_from_hash(deploy['held_for'])}")
        if status["failure"]:
            facts.append(f"halted at {self._label(status['halted_at'])}")
        else:
            facts.append("not ready" if status["not_ready"] else "ready")
        return ", ".join(facts)
