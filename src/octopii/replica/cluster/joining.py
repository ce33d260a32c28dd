"""How a node that is started with a member list (`Config.members`) gets its id.

Its entry in the list is its *name*. The name stays; an id belongs to one disk, and is never used again. A node with an
empty disk has no id that counts: it neither dials nor admits other nodes. It only *asks* each listed node, in a
handshake of the kind `JOIN`, several times per election timeout. One of two things follows:

- The leader of a cluster answers that the node's storage id is bound to a member (see `admission.py`). The node takes
  that id, and joins as any empty node does, when the leader contacts it.
- The first node of the list finds that all have the same list, that there was a moment when all were empty, and that
  its own name leads to itself. It creates the cluster, with the positions in the list as ids. The others learn theirs
  in the first way. It creates an empty one only if no node has a `ClusterBootstrap.prohibition`.

Members ask too, but only the listed nodes that they are not connected to. So a member that was away learns of its
removal and of new addresses, and empty nodes with a shorter list learn that there is a cluster already.

A removed node may come back with its data if the cluster has a place for its name. It takes a new id and a new storage
id, and keeps its log: it is a log of this cluster, and the new member has promised nothing.
"""

import math
import random
from collections.abc import Callable

import msgspec

from octopii.errors import LogFull, RemovedNode
from octopii.raft.quorum import committed_index
from octopii.replica.cluster.admission import AdmissionControl
from octopii.replica.cluster.bootstrap import ClusterBootstrap
from octopii.replica.cluster.peers import Peers
from octopii.replica.core.local_node import LocalNode
from octopii.replica.disk.identity import ID_BYTES
from octopii.wire.entries import MemberInfo
from octopii.wire.handshake import Admission, ConnectionKind, Hello, hash_names

QUESTIONS_PER_ELECTION = 4
"""Questions that an empty node asks each listed node in an election timeout. A node with data asks one."""

FOUND_AFTER_ELECTIONS = 2
"""Election timeouts after its start before a node creates a cluster. Members that it does not list ask meanwhile."""

REMEMBER_ELECTIONS = 10
"""Election timeouts for which an empty node trusts its id, and takes a cluster that it has heard of for running."""


class _Report(msgspec.Struct, frozen=True):
    """The last answer of a node. Times are monotonic seconds of the node that asked.

    `since` is when the first answer of that disk arrived, and `asked_at` when the last question was sent. An empty disk
    was empty all the time between them. `ahead` is by how many nanoseconds its wall clock was ahead of this node's.
    """

    hello: Hello
    admission: Admission
    since: float
    asked_at: float
    ahead: int


class Joining:
    """Asks the listed nodes, and answers those who ask; see the module's docstring."""

    def __init__(
        self,
        node: LocalNode,
        rng: random.Random,
        peers: Peers,
        bootstrap: ClusterBootstrap,
        admission: AdmissionControl,
    ) -> None:
        self._node = node
        self._peers = peers
        self._bootstrap = bootstrap
        self._admission = admission
        self._identity = node.directory.identity
        self._name = node.config.effective_advertise_addr
        self._others = [name for name in node.config.members if name != self._name]
        program = node.directory.program
        self._class_names = [name for name in (program.name, program.renamed_from) if name]
        self._storage_id = self._identity.identity.storage_id  # for the id that this node asks for
        if node.config.members and not self._identity.is_empty:
            self._storage_id = rng.randbytes(ID_BYTES)  # so that no copy of this disk can claim that id, too
        self._started = self._next_questions = node.clock.now
        self._asked: dict[str, float] = {}  # when the questions in flight were sent
        self._reports: dict[str, _Report] = {}
        self._failures: dict[str, str] = {}
        self._leader = ""  # it may be missing from this node's list
        self._id_confirmed = self._cluster_seen = -math.inf
        self._cluster_witness = ""
        self.restores: bool = False
        """Whether the driver creates the cluster, from a backup. It does when there are `restored_members`."""
        self.ask_for_backup: Callable[[], bool] = lambda: True
        """Returns whether that backup is ready. The node goes on waiting while an archive is read."""
        self.restored_members: list[MemberInfo] = []
        self.needs_restart: bool = False
        """Whether the driver has to close this replica and open a new one, which has the id on the disk."""
        self._warn_if_renamed()

    def _warn_if_renamed(self) -> None:
        """The leader records a member's new name. That is right if its host has moved, which only the user knows."""
        node = self._node
        member = node.directory.membership.members.by_id.get(node.config.node_id)
        if node.config.members and member is not None and member.address not in ("", self._name):
            node.logger.warning(
                "starts as %s, but its data directory belongs to the member %s, so the cluster renames that member. "
                "If this is intended, put the new name in the list of every node. If not, restart it with %s in "
                "--members (members) and as its own entry",
                self._name, member.address, member.address,
            )  # fmt: skip

    # --- asking -------------------------------------------------------------------------------------------------------

    def take_due(self) -> list[str]:
        """Return the addresses to ask now. For each, call `on_answer` or `on_no_answer` later."""
        node, now = self._node, self._node.clock.now
        if now < self._next_questions or self.needs_restart:
            return []
        is_empty = self._identity.is_empty
        self._next_questions = now + node.config.election_timeout / (QUESTIONS_PER_ELECTION if is_empty else 1)
        if is_empty or node.availability.was_removed:
            names = [*node.config.members, self._leader]
        else:
            connected = {self._peers.hellos[peer].address for peer in node.connected & self._peers.hellos.keys()}
            names = [name for name in self._others if name not in connected]
        due = [name for name in dict.fromkeys(names) if name and name not in self._asked]
        self._asked |= dict.fromkeys(due, now)
        return due

    def question(self) -> Hello:
        """The hello with which this node asks."""
        return msgspec.structs.replace(self._hello(), storage_id=self._storage_id)

    def _hello(self) -> Hello:
        hello = self._peers.hello(ConnectionKind.JOIN)
        return msgspec.structs.replace(hello, class_names=hash_names(self._class_names))

    def _runs_other_class(self, hello: Hello) -> bool:
        """Whether both nodes name their state machines, and neither is the other under a new name."""
        is_shared = any(hash_names([name]) in hello.class_names for name in self._class_names)
        return bool(self._class_names and hello.class_names) and not is_shared

    def on_no_answer(self, address: str, reason: str) -> None:
        """A node could not be asked."""
        del self._asked[address]
        self._reports.pop(address, None)
        if address in self._node.config.members:
            self._failures[address] = reason

    def on_answer(self, address: str, hello: Hello) -> None:
        """The node at `address` has answered."""
        clock, admission = self._node.clock, hello.admission or Admission()
        asked_at, known = self._asked.pop(address), self._reports.get(address)
        since = known.since if known is not None and known.hello.storage_id == hello.storage_id else clock.now
        self._reports[address] = _Report(hello, admission, since, asked_at, admission.wall - clock.utc)
        self._failures.pop(address, None)
        if known is None or known.hello.cluster_id != hello.cluster_id or known.admission.node_id != admission.node_id:
            self._bootstrap.on_progress()
        if self._identity.is_empty:
            self._note_cluster(hello)
        elif hello.cluster_id == self._identity.identity.cluster_id:
            self._peers.on_moved({hello.node_id: address})
            if admission.is_removed:
                text = f"node {self._node.config.node_id} was removed from cluster {hello.cluster_id.hex()}"
                self._node.availability.exclude(RemovedNode(text))
        else:
            return
        if admission.leader_address and admission.leader_address != self._leader:
            if self._leader not in self._node.config.members:
                self._reports.pop(self._leader, None)
            self._leader = admission.leader_address
        if admission.node_id and (self._identity.is_empty or admission.is_removed):
            self._take_id(admission.node_id)

    def _note_cluster(self, hello: Hello) -> None:
        if hello.cluster_id:
            self._cluster_seen, self._cluster_witness = self._node.clock.now, hello.address
            self._bootstrap.note_cluster(hello.address)

    def _take_id(self, node_id: int) -> None:
        if self.needs_restart:
            return
        if node_id == self._node.config.node_id:
            self._id_confirmed = self._node.clock.now
            self._peers.set_has_id(True)
            return
        try:
            self._identity.renumber(node_id, self._storage_id)
        except LogFull:
            return  # the next answer has the id again
        self._node.directory.sync()
        self._node.logger.info("is node %d from now on", node_id)
        self._restart()

    def _restart(self) -> None:
        self.needs_restart = True
        self._peers.set_has_id(False)

    # --- answering ----------------------------------------------------------------------------------------------------

    def on_question(self, hello: Hello) -> None:
        """A node has asked. The handshake has checked that it may use its name."""
        self._note_cluster(hello)
        if not self._runs_other_class(hello):
            self._admission.on_question(hello)

    def answer(self, hello: Hello) -> Hello:
        """The hello with which this node answers. Changes nothing."""
        is_alone = self._identity.is_empty and not self.needs_restart and not self._is_recent(self._cluster_seen)
        is_prohibited = bool(self._bootstrap.prohibition)
        admission = msgspec.structs.replace(
            self._admission.answer(hello),
            is_free=is_alone and not is_prohibited,
            wall=self._node.clock.utc,
            restores=self.restores,
            awaits_backup=is_alone and is_prohibited,
        )
        if self._runs_other_class(hello):
            text = f"the cluster runs the state machine {self._class_names[0]:.100}; start this node with it"
            admission = msgspec.structs.replace(admission, node_id=0, text=text)
        return msgspec.structs.replace(self._hello(), admission=admission)

    def _is_recent(self, time: float) -> bool:
        return self._node.clock.now - time < REMEMBER_ELECTIONS * self._node.config.election_timeout

    # --- creating the cluster -----------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Create the cluster if that is safe, and note what this node waits for."""
        node = self._node
        if self.needs_restart:
            return
        if not self._identity.is_empty:
            node.leadership.waits_for = self._leader_answer() if node.availability.was_removed else ""
            return
        self._peers.set_has_id(self._is_recent(self._id_confirmed))
        obstacle = self._obstacle()
        node.leadership.waits_for = obstacle or f"{node.config.members[0]} is about to create it"
        waited = (node.clock.now - self._started) / node.config.election_timeout
        is_first = self._name == node.config.members[0]
        if is_first and not obstacle and waited >= FOUND_AFTER_ELECTIONS and self._were_empty_together():
            self._found()

    def _were_empty_together(self) -> bool:
        """Whether there was a moment when all were empty. One after the other is not enough: data can move."""
        reports = [self._reports[name] for name in self._node.config.members]
        return max(each.since for each in reports) < min(each.asked_at for each in reports)

    def _found(self) -> None:
        if self._node.config.node_id != 1:
            self._take_id(1)
            return
        members, ahead = [MemberInfo(1, self._name, self._storage_id)], {1: 0}
        for node_id, name in enumerate(self._others, 2):
            members.append(MemberInfo(node_id, name, self._reports[name].hello.storage_id))
            ahead[node_id] = self._reports[name].ahead
        if self.restores:
            if self.ask_for_backup():
                self.restored_members = members
                self._restart()
            else:
                self._node.leadership.waits_for = f"{self._name} is reading the archive; see its log output"
            return
        self._peers.set_has_id(True)
        self._bootstrap.create(members, committed_index(ahead, lambda voter: self._node.clock.utc + ahead[voter]))

    def _obstacle(self) -> str:
        """Why no cluster may be created now, and what to do about it; empty if one may."""
        if self._is_recent(self._cluster_seen):
            return self._leader_answer()
        if self.restores and self._cluster_witness:  # the option may be left over from an earlier restore
            return (
                f"{self._cluster_witness} had data while this node ran, which may be newer than the backup. Start the "
                "members that have data, or restart this node to restore the backup"
            )
        will_restore = self._will_restore()
        if self._bootstrap.prohibition and not will_restore:
            return self._bootstrap.prohibition
        missing = [
            f"{name} ({self._failures.get(name, 'no answer yet')})"
            for name in self._node.config.members
            if name not in self._reports
        ]
        if missing:
            return (
                f"it is waiting for {', '.join(missing)}. A new cluster needs all listed members to start, because one "
                "of them may have data"
            )
        if self._reports[self._name].hello.storage_id != self._storage_id:
            return f"another process answers at {self._name}, the name of this node; stop one of the two"
        own_list = hash_names(self._node.config.members)
        for name in self._others:
            report = self._reports[name]
            if report.hello.address != name:
                return f"the node at {name} calls itself {report.hello.address}; correct its address or the list"
            if not (report.admission.is_free or (report.admission.awaits_backup and will_restore)):
                return f"{name} has heard of an existing cluster, or may create no empty one; see its log output"
            if report.hello.members != own_list:
                return f"{name} has another member list; a new cluster needs the same list, in the same order, on all"
            if self._runs_other_class(report.hello):
                return (
                    f"{name} runs another state machine than {self._class_names[0]}; start all nodes with the same one"
                )
        first, *_ = names = self._node.config.members
        with_backup = [name for name in names if self._reports[name].admission.restores]
        if with_backup and first not in with_backup:
            return (
                f"{with_backup[0]} has a backup, but only the first listed node restores one: start {first} with "
                "octopii serve --restore and a copy of that file"
            )
        return ""

    def _will_restore(self) -> bool:
        """Whether this node or the first one has a backup. During a restore, the others must not ask for one."""
        first = self._node.config.members[0]
        if self.restores or first == self._name:
            return self.restores
        return first in self._reports and self._reports[first].admission.restores

    def _leader_answer(self) -> str:
        """What the cluster that exists has said to this node."""
        report = self._reports.get(self._leader)
        if report is not None and report.admission.text and (self._identity.is_empty or report.admission.is_removed):
            return report.admission.text
        if self._leader in self._failures and any(each.admission.leader_address for each in self._reports.values()):
            return f"it cannot ask the leader at {self._leader}: {self._failures[self._leader]}"
        if not self._identity.is_empty:
            return "to take it back, run octopii member set with a list that has its name; that needs a leader"
        if self._cluster_witness not in self._node.config.members:
            return f"{self._cluster_witness} belongs to a cluster that lists this node; start this node with that list"
        return (
            f"{self._cluster_witness} has data, but this node finds no leader that could admit it. Start the other "
            "members. If a majority has lost its data, see 'Loss of a majority' in docs/backups.md"
        )
