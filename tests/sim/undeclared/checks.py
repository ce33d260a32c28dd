"""Checks all answers and restores against the table of `result_checks` in docs/other-ways.md.

With "verdicts", no answer is replaced. With "receipts", an answer may be replaced only if all of this holds:

- The leader of that term had the state that the answer shows.
- No receipt of that term or an earlier one was ever committed for the first command that differs.
- That leader was lost within `WINDOW_SECONDS` of the first answer that shows this command. A transfer or a clean stop
  is no loss.
"""

from contextlib import closing
from typing import NamedTuple

from octopii.backup import acknowledged
from octopii.backup.directory_history import DirectoryHistory
from octopii.errors import ConfigError
from octopii.raft import Message, MessageType
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.items import items_of
from octopii.replica.apply.work import ApplyWork, RestoreWork
from octopii.sim.checks.invariants import Checker, Violation
from octopii.walrus.inspect import ReadOnlyLog
from octopii.wire.entries import Receipt
from octopii.wire.requests import ProposeReply, QueryReply
from tests.sim.undeclared.ledger import Ledger, Line, first_repriced

WINDOW_SECONDS = 0.06
"""The longest delay of a lone receipt on simulated disks, and one commit."""

POLL_SECONDS = 0.002


class Answer(NamedTuple):
    """A result of a command or a query, and the node that has sent it."""

    line: Line
    node: int
    term: int


class LoggedReceipt(NamedTuple):
    """Entry `logged_at` of this term is committed, and has the receipt for the entries up to `index`."""

    index: int
    logged_at: int
    term: int


class TableChecker(Checker):
    """Keeps the invariants of Raft, but lets states differ as long as no caller sees that."""

    def __init__(self, result_checks, events):
        super().__init__((Ledger,))
        self._result_checks = result_checks
        self._events = events
        self._answers = []
        self._restored = []  # of each restore, the last line that a receipt covers
        self._receipts = set()
        self._led = set()  # term and rates of the states that leaders have had
        self._is_lost_after = {}  # by term and rates: whether the leader was lost just after their first answer
        self._transferred_terms = set()
        self.on_new_rates = lambda: None

    def on_apply(self, node, state_machine):
        return state_machine.apply

    def _check_shown(self, node, how):
        self._advance_reference(self.views[node.id].applied)

    def on_job(self, node, job):
        super().on_job(node, job)
        if isinstance(job, RestoreWork) and node.replica.integrity.resync.is_running:
            self.views[node.id].applied = 0  # a resync goes back
        for entry in job.entries if isinstance(job, ApplyWork) else ():
            receipts = [item for item in items_of(entry) if isinstance(item, Receipt)]
            self._receipts.update(LoggedReceipt(each.index, entry.index, entry.term) for each in receipts)

    def on_step(self, node):
        super().on_step(node)
        if node.replica.leadership.is_leader and node.state_machine.lines:
            self._led.add((node.replica.raft.term, node.state_machine.lines[-1].rates))

    def on_send(self, node, peer, outputs):
        super().on_send(node, peer, outputs)
        if any(isinstance(each, Message) and each.type is MessageType.TIMEOUT_NOW for each in outputs):
            self._transferred_terms.add(node.replica.raft.term)

    def on_reply(self, node, reply):
        super().on_reply(node, reply)
        if not isinstance(reply, ProposeReply | QueryReply):
            return
        term = node.replica.raft.term
        for line in filter(None, map(Ledger.last.decode, reply.results)):
            self._answers.append(Answer(line, node.id, term))
            self._events[f"{type(reply).__name__} of a {node.replica.raft.role.name.lower()}"] += 1
            rates = line.rates
            while rates and (term, rates) not in self._is_lost_after:
                self._watch_leader(term, rates, until=node.world.now + WINDOW_SECONDS)
                self.on_new_rates()
                rates = rates[:-1]

    def _watch_leader(self, term, rates, *, until):
        world = self.cluster.world
        self._is_lost_after[term, rates] = self._has_lost_leader(term)
        if not self._is_lost_after[term, rates] and world.now < until:
            world.at(POLL_SECONDS, lambda: self._watch_leader(term, rates, until=until))

    def _has_lost_leader(self, term):
        """Whether the leader of a term has crashed, is frozen, is deposed, or is cut off from the majority."""
        cluster = self.cluster
        leader = cluster.nodes.get(self.leaders.get(term))
        if leader is None or leader.stopped:
            return False
        if not leader.up or leader.paused:
            return True
        if cluster.term > term:
            return term not in self._transferred_terms
        if leader.stopping or leader.is_disconnected:
            return False
        reached = [node for node in cluster.running if node is leader or _are_connected(leader, node)]
        return 2 * len(reached) <= len(leader.replica.raft.conf_state.voters)

    def restore(self, node, state_machine, *, entries_back=0):
        """Export a state from the directory of a running node. Returns the lines, or None if that is refused."""
        files = node.vfs.clone()
        directory = str(node.config.data_dir)
        applied = node.applier.state.index
        applier = Applier(state_machine, timer=float)
        with closing(ReadOnlyLog(directory, vfs=files)) as log:
            history = DirectoryHistory(log, directory, vfs=files)
            until = max(applied - entries_back, history.first_index, 1) if entries_back else None
            history.load(applier, until, lambda done, count: None)
            try:
                acknowledged.check_acknowledged(applier, history.left_out(applier.state.index))
            except ConfigError:
                self._events["refused restores"] += 1
                return None

        self._events["restores"] += 1
        logged = [each.index for each in self._receipts if each.logged_at <= applied]
        covered = max((index for index in logged if index <= applier.state.index), default=0)
        self._restored += [line for line in state_machine.lines if line.entry <= covered][-1:]
        return list(state_machine.lines)

    def check_table(self, lines):
        """Compare all that has got out since the last check with the lines that the cluster serves now."""
        for answer in self._answers:
            if repriced := first_repriced(answer.line, lines):
                if reason := self._why_binding(answer, repriced):
                    raise Violation("acknowledged results", f"{answer} is replaced from {repriced} on, but {reason}")
                self._events["answers replaced in the window"] += 1
        for line in self._restored:
            if repriced := first_repriced(line, lines):
                raise Violation("checked restores", f"a restore has {line}, but the cluster has {repriced}")
        self.forget_answers()
        self._answers += [Answer(line, 0, 0) for line in lines[-1:]]  # it stands for all that were just checked

    def forget_answers(self):
        """The operator gives up what was acknowledged."""
        self._answers.clear()
        self._restored.clear()

    def _why_binding(self, answer, repriced):
        rates = answer.line.rates
        if self._result_checks == "verdicts":
            return "the cluster has verdicts"
        if not any(term == answer.term and led.startswith(rates) for term, led in self._led):
            return "its leader never had that state"
        if any(each.index >= repriced.entry and each.term <= answer.term for each in self._receipts):
            return "its receipt was committed"
        if not self._is_lost_after[answer.term, rates[: len(repriced.rates)]]:
            return "its leader was not lost in the window"
        return ""


def _are_connected(one, other):
    network = one.world.network
    pairs = (one, other), (other, one)
    return not other.is_disconnected and all(
        target.id in source.replica.node.connected and not network.is_cut(source.id, target.id)
        for source, target in pairs
    )
