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

A removed node may come back with its data if the cluster has a place for its name. It takes a new id, and keeps its
log: it is a log of this cluster, and the new member has promised nothing.

What an answer can do depends on the disk of the node that has asked:

    disk of this node   answer from           effect
    empty               any node              It takes the id that a leader names, and remembers a node with data.
    has data            its own cluster       It learns the member's address. If it was removed, it stops serving,
                                              and takes the new id that the leader names.
    has data            another cluster,      It is only recorded, because only its own cluster can remove or renumber
                        or an empty node      a node with data.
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
        # The storage id under which this node asks for an id. A node that starts with data draws a new one, because
        # copies of its disk have the old one, and each of them would otherwise get the same id.
        self._storage_id = self._identity.identity.storage_id
        if node.config.members and not self._identity.is_empty:
            self._storage_id = rng.randbytes(ID_BYTES)
        self._started = node.clock.now
        self._next_questions = node.clock.now
        self._asked: dict[str, float] = {}  # when the questions in flight were sent
        self._reports: dict[str, _Report] = {}
        self._failures: dict[str, str] = {}  # why the last question to a listed node has failed
        self._leader = ""  # the address of the leader that was named last; it may be missing from this node's list
        self._id_confirmed = -math.inf  # when a leader last named the id on this node's empty disk
        self._cluster_seen = -math.inf  # when this node last heard from a node with data
        self._cluster_witness = ""  # the name of that node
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
        now = self._node.clock.now
        if now < self._next_questions or self.needs_restart:
            return []
        questions = QUESTIONS_PER_ELECTION if self._identity.is_empty else 1
        self._next_questions = now + self._node.config.election_timeout / questions
        due = [name for name in self._names_to_ask() if name not in self._asked]
        self._asked |= dict.fromkeys(due, now)
        return due

    def _names_to_ask(self) -> list[str]:
        node = self._node
        if not self._identity.is_empty and not node.availability.was_removed:
            # A member learns all that it needs from the nodes that it is connected to.
            connected = {self._peers.hellos[peer].address for peer in node.connected & self._peers.hellos.keys()}
            return [name for name in self._others if name not in connected]

        # The list includes this node, which thus finds out whether its name leads to another process.
        names = list(node.config.members)
        if self._leader and self._leader not in names:
            names.append(self._leader)  # only the leader gives out ids, and it may have joined after the list was made
        return names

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
        """A node could not be asked. Its last answer no longer counts, because it may have got data since."""
        del self._asked[address]
        self._reports.pop(address, None)
        if address in self._node.config.members:
            self._failures[address] = reason

    def on_answer(self, address: str, hello: Hello) -> None:
        """The node at `address` has answered. The module's docstring has a table of the cases."""
        admission = hello.admission or Admission()
        self._record_answer(address, hello, admission)
        if self._identity.is_empty:
            self._handle_answer_while_empty(hello, admission)
        elif hello.cluster_id == self._identity.identity.cluster_id:
            self._handle_answer_of_own_cluster(address, hello, admission)

    def _record_answer(self, address: str, hello: Hello, admission: Admission) -> None:
        """Keep the answer for `tick`, which decides whether to create a cluster, and says what this node waits for."""
        clock = self._node.clock
        previous = self._reports.get(address)
        # Another storage id is another disk. The earlier answers from this address do not show that it was empty.
        since = previous.since if previous is not None and previous.hello.storage_id == hello.storage_id else clock.now
        asked_at = self._asked.pop(address)
        self._reports[address] = _Report(hello, admission, since, asked_at, ahead=admission.wall - clock.utc)
        self._failures.pop(address, None)

        # The warning that this node is still waiting is put off while things move: a node has started, has joined a
        # cluster, or names another id. An answer that is merely repeated must not put it off for ever.
        is_news = (
            previous is None
            or previous.hello.cluster_id != hello.cluster_id
            or previous.admission.node_id != admission.node_id
        )
        if is_news:
            self._bootstrap.on_progress()

    def _handle_answer_while_empty(self, hello: Hello, admission: Admission) -> None:
        """An empty node has no cluster to compare the answer with, and no data to lose, so it believes any node."""
        self._note_cluster(hello)
        self._note_leader(admission.leader_address)
        if admission.node_id:
            self._take_id(admission.node_id)

    def _handle_answer_of_own_cluster(self, address: str, hello: Hello, admission: Admission) -> None:
        # If all members have moved at once, the log has none of their addresses, and only the list leads to them.
        self._peers.on_moved({hello.node_id: address})
        self._note_leader(admission.leader_address)
        if not admission.is_removed:
            # A member keeps its id, under which it has voted and acknowledged entries. If the answer names an id, it
            # is a late answer to a question that this node asked while it was empty.
            return

        # A removal is committed and final, so one member that knows of it wins against all that do not know yet.
        text = f"node {self._node.config.node_id} was removed from cluster {hello.cluster_id.hex()}"
        self._node.availability.exclude(RemovedNode(text))
        if admission.node_id:  # an operator has made a place for its name, with `octopii member set`
            self._take_id(admission.node_id)

    def _note_cluster(self, hello: Hello) -> None:
        """Remember a node with data, so that this node creates no second cluster beside it."""
        if hello.cluster_id:
            self._cluster_seen = self._node.clock.now
            self._cluster_witness = hello.address
            self._bootstrap.note_cluster(hello.address)

    def _note_leader(self, address: str) -> None:
        """Ask this leader from now on. The latest answer wins; if it is stale, a later one corrects it."""
        if not address or address == self._leader:
            return
        if self._leader not in self._node.config.members:
            # The former leader is not asked again, so nothing would ever replace its last answer.
            self._reports.pop(self._leader, None)
        self._leader = address

    def _take_id(self, node_id: int) -> None:
        """Begin to use this id, after a restart if the disk has another one."""
        if self.needs_restart:
            return  # the disk is ready for the next start, and an answer that was in flight must not change it again
        if node_id == self._node.config.node_id:
            self._id_confirmed = self._node.clock.now
            self._peers.set_has_id(True)
            return

        # Raft and all other parts of this replica were created with the old id, so only a new replica can use this one.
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
        # As a member, a node with another state machine would refuse valid calls and halt. Its data directory would
        # then belong to the wrong class, so that the right one could not start in it.
        if not self._runs_other_class(hello):
            self._admission.on_question(hello)

    def answer(self, hello: Hello) -> Hello:
        """The hello with which this node answers. Changes nothing."""
        # A node that is about to restart has just got an id, or is going to restore a cluster.
        has_other_cluster = not self._identity.is_empty or self.needs_restart or self._is_recent(self._cluster_seen)
        refuses_empty_cluster = bool(self._bootstrap.prohibition)
        admission = msgspec.structs.replace(
            self._admission.answer(hello),
            is_free=not has_other_cluster and not refuses_empty_cluster,
            wall=self._node.clock.utc,
            restores=self.restores,
            awaits_backup=not has_other_cluster and refuses_empty_cluster,
        )
        if self._runs_other_class(hello):
            # Its disk may have been given an id during an earlier start with the right state machine.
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

        # A leader repeats the id in each answer. If it has stopped, it may have removed the learner with that id.
        self._peers.set_has_id(self._is_recent(self._id_confirmed))
        obstacle = self._obstacle()
        node.leadership.waits_for = obstacle or f"{node.config.members[0]} is about to create it"
        waited = (node.clock.now - self._started) / node.config.election_timeout
        is_first = self._name == node.config.members[0]
        if is_first and not obstacle and waited >= FOUND_AFTER_ELECTIONS and self._were_empty_together():
            self._create_cluster()

    def _were_empty_together(self) -> bool:
        """Whether there was a moment when all were empty.

        One after the other is not enough, because data can move: B may answer, and then get the data from C, which
        loses its disk before it answers. So each node has to be asked again after the last one has first answered.
        """
        reports = [self._reports[name] for name in self._node.config.members]
        return max(each.since for each in reports) < min(each.asked_at for each in reports)

    def _create_cluster(self) -> None:
        """Create a cluster of the listed nodes, with their positions in the list as ids."""
        if self._node.config.node_id != 1:
            # The empty disk has another id, for example its position in an earlier list. The node restarts as node 1,
            # and then checks everything again.
            self._take_id(1)
            return
        members = [MemberInfo(1, self._name, self._storage_id)]
        for node_id, name in enumerate(self._others, 2):
            members.append(MemberInfo(node_id, name, self._reports[name].hello.storage_id))
        if self.restores:
            self._restore_cluster(members)
        else:
            self._peers.set_has_id(True)
            self._bootstrap.create(members, self._majority_date())

    def _restore_cluster(self, members: list[MemberInfo]) -> None:
        """Have the driver restore the backup. Until that is ready, this node stays open, so that it can answer."""
        if self.ask_for_backup():
            self.restored_members = members
            self._restart()
        else:
            self._node.leadership.waits_for = f"{self._name} is reading the archive; see its log output"

    def _majority_date(self) -> int:
        """The latest date that the wall clocks of a majority have reached, so that no single fast clock sets it."""
        ahead = [0, *(self._reports[name].ahead for name in self._others)]
        return committed_index(range(len(ahead)), lambda position: self._node.clock.utc + ahead[position])

    def _obstacle(self) -> str:
        """Why no cluster may be created now, and what to do about it; empty if one may.

        Every empty node asks this, so that each can say what it waits for. The first reason wins. Signs of existing
        data come first, because they rule out a new cluster whatever the other nodes answer.
        """
        return self._existing_data() or self._missing_answers() or self._disagreement() or self._overlooked_backup()

    def _existing_data(self) -> str:
        """Why this node has to assume that its cluster exists already; empty if it need not."""
        if self._is_recent(self._cluster_seen):
            return self._leader_answer()
        if self.restores and self._cluster_witness:
            # The option may be left over from an earlier restore. So an operator has to confirm with a restart that
            # the backup is meant to win.
            return (
                f"{self._cluster_witness} had data while this node ran, which may be newer than the backup. Start the "
                "members that have data, or restart this node to restore the backup"
            )
        # A prohibition rules out only an empty cluster. A restore is its remedy.
        return "" if self._will_restore() else self._bootstrap.prohibition

    def _missing_answers(self) -> str:
        """Which listed nodes have not answered; empty if all have, which the later checks rely on."""
        missing = [
            f"{name} ({self._failures.get(name, 'no answer yet')})"
            for name in self._node.config.members
            if name not in self._reports
        ]
        if not missing:
            return ""
        return (
            f"it is waiting for {', '.join(missing)}. A new cluster needs all listed members to start, because one "
            "of them may have data"
        )

    def _disagreement(self) -> str:
        """How an answer shows that the listed nodes do not mean the same new cluster; empty if none does."""
        if self._reports[self._name].hello.storage_id != self._storage_id:
            # Two processes with the first name would each create a cluster. The one that the name leads to wins.
            return f"another process answers at {self._name}, the name of this node; stop one of the two"
        for name in self._others:
            if reason := self._disagreement_with(name):
                return reason
        return ""

    def _disagreement_with(self, name: str) -> str:
        hello = self._reports[name].hello
        admission = self._reports[name].admission
        if hello.address != name:
            # The leader finds a member by the name under which it asks, so this node would not get its id.
            return f"the node at {name} calls itself {hello.address}; correct its address or the list"
        agrees = admission.is_free or (admission.awaits_backup and self._will_restore())
        if not agrees:
            return f"{name} has heard of an existing cluster, or may create no empty one; see its log output"
        if hello.members != hash_names(self._node.config.members):
            # Its list may name a member with data, or have another first node, which would create a second cluster.
            return f"{name} has another member list; a new cluster needs the same list, in the same order, on all"
        if self._runs_other_class(hello):
            return f"{name} runs another state machine than {self._class_names[0]}; start all nodes with the same one"
        return ""

    def _overlooked_backup(self) -> str:
        """Which node has a backup that an empty cluster would ignore; empty if none has."""
        names = self._node.config.members
        with_backup = [name for name in names if self._reports[name].admission.restores]
        if not with_backup or names[0] in with_backup:
            return ""
        return (
            f"{with_backup[0]} has a backup, but only the first listed node restores one: start {names[0]} with "
            "octopii serve --restore and a copy of that file"
        )

    def _will_restore(self) -> bool:
        """Whether this node or the first one has a backup. During a restore, the others must not ask for one."""
        first = self._node.config.members[0]
        if self.restores or first == self._name:
            return self.restores
        return first in self._reports and self._reports[first].admission.restores

    def _leader_answer(self) -> str:
        """What the cluster that exists has said to this empty or removed node, or else why it has said nothing."""
        report = self._reports.get(self._leader)
        if report is not None and report.admission.text:
            # A member does not ask the nodes that it is connected to. So just after its removal, the leader's last
            # answer may be the one from before it joined.
            is_current = self._identity.is_empty or report.admission.is_removed
            if is_current:
                return report.admission.text
        # If no node names a leader any more, the last one has failed, and the connection to it is not the problem.
        has_leader = any(each.admission.leader_address for each in self._reports.values())
        if has_leader and self._leader in self._failures:
            return f"it cannot ask the leader at {self._leader}: {self._failures[self._leader]}"
        if not self._identity.is_empty:
            return "to take it back, run octopii member set with a list that has its name; that needs a leader"
        if self._cluster_witness not in self._node.config.members:
            return f"{self._cluster_witness} belongs to a cluster that lists this node; start this node with that list"
        return (
            f"{self._cluster_witness} has data, but this node finds no leader that could admit it. Start the other "
            "members. If a majority has lost its data, see 'Loss of a majority' in docs/backups.md"
        )
