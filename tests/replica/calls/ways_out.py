"""Every way on which a result leaves a node, in a cluster whose leader withholds its receipts or verdicts."""

from functools import partial
from unittest import mock

from octopii import StateMachine
from octopii.jobs.messages import AddWorker, DeclaredTask, Enqueue
from octopii.machine_api.background import BackgroundQuery, background_queries
from octopii.node.shortcut import Shortcut
from octopii.raft import Message
from octopii.replica.apply.background import run_background_work
from octopii.replica.apply.work import ApplyResult, QueryResult
from octopii.sim.world.node import Observer
from octopii.state_machine import environment_of
from octopii.store.messages import FIRST_CLIENT_LEASE, GetKey, encode
from octopii.wire import requests
from octopii.wire.access import ClientRole
from octopii.wire.entries import AcceptReplay, CommandBatch, CompareDigests, WaitingClaim
from octopii.wire.handshake import hash_names
from octopii.wire.requests import Consistency
from octopii.wire.subscriptions import Event, Observe
from tests.replica.deploys import result, running

RIGHT = b"100"
WRONG = b"90"
TIMEOUT_SECONDS = 5
TIMEOUT_NS = TIMEOUT_SECONDS * 10**9


class Till(StateMachine):
    """Its state is the price of the last purchase."""

    def __init__(self, price):
        super().__init__()
        self.price = price
        self.paid = b""

    def apply(self, command):
        if command == b"buy":
            self.paid = self.price
        return self.paid

    @background_queries
    def query(self, command):
        if b"statement" in command:
            environment_of(self.clock).query_run.has_run_statement = True
        return Report(self) if b"slow" in command else self.paid

    def snapshot(self):
        return self.paid

    def restore(self, data):
        self.paid = bytes(data)


class Report(BackgroundQuery):
    """Reads the state that it finds when it runs, as a slow SQL query does."""

    def __init__(self, till):
        self.till = till

    def run(self, *, has_deadline):
        return self.till.paid

    def interrupt(self, reason):
        pass


class Shop(Observer):
    """Three nodes, of which node 1 leads. The caller asks `node`. Node 2 has `price`, and the others the right one."""

    def __init__(self, price=RIGHT, *, withholds=None, at=2, **settings):
        tills = [partial(Till, each) for each in (RIGHT, price, RIGHT)]
        self.cluster = running(*tills, digest_interval=60.0, **settings)
        result(self.cluster, b"visit")
        self.cluster.commit_receipts()
        self.leader = self.cluster.nodes[1]
        assert self.cluster.leader is self.leader
        self.node = self.cluster.nodes[at]
        self.node.own_observer = self
        self.client = self.cluster.clients[0]
        self.replies = []
        self.before_result = {}
        """By type, a function that gets the next result of the apply thread before the replica does."""
        self.after_decision = lambda: None
        self._withholds = withholds
        self._patch = None
        self._replaced_at = None

    def on_job_done(self, node, job, result):
        if action := self.before_result.pop(type(result), None):
            node.enter(partial(action, result))

    def run(self, seconds=0.15):
        self.cluster.world.run(seconds)

    def ask(self, request):
        self.request = request
        self.replies = self.cluster.request(self.node, request)
        self.run()

    def buy(self):
        """Let another caller make a purchase."""
        self.withhold()
        self.client.propose(b"buy")
        self.run()

    def withhold(self):
        """From now on, the leader gives no "receipt" or no "verdict", if the test has asked for that."""
        if self._patch is not None or self._withholds is None:
            return
        replica = self.leader.replica
        if self._withholds == "receipt":
            self._patch = replica.integrity.receipts, "_give"
        else:
            self._patch = replica.integrity.verdicts, "_maybe_give_verdict"
            replica.calls.proposals.require_verdicts(are_needed=True)
            self.leader.enter(lambda: replica.calls.proposals.propose_system(CompareDigests()))
        setattr(*self._patch, lambda *_, **__: None)
        self.run(0.03)
        replica.calls.proposals.require_verdicts(are_needed=False)

    def decide(self):
        """Let the leader give what it has withheld."""
        delattr(*self._patch)
        self.run(0.3)
        self.after_decision()
        self.run(0.6)

    def accept_replay(self):
        """Let the leader log that an operator has given up the receipts so far."""
        self.leader.enter(lambda: self.leader.replica.calls.proposals.propose_system(AcceptReplay()))
        self.run()
        assert self.node.replica.node.agreement.receipts.accepted_at

    def install_snapshot(self):
        """The node misses an entry, and gets the leader's state instead."""
        receive = self.node.receive

        def lose_entries(peer, message):
            if not (isinstance(message, Message) and message.entries):
                receive(peer, message)

        with mock.patch.object(self.node, "receive", lose_entries):
            self.client.propose(b"visit")
            self.run()
            self._replaced_at = self.save(self.leader)
            self.cluster.request(self.leader, requests.ForceSnapshotToPeer(1, self.node.id))
            self.cluster.world.run_until(lambda: self.node.applier.state_machine.paid == RIGHT, limit=2.0)

    def save(self, node):
        """Let a node take a snapshot, and return its index."""
        return self.cluster.reply(node, requests.ForceSnapshot(1, consistency=Consistency.STALE)).index

    @property
    def shown(self):
        """The prices of the states from which the caller has got a result."""
        own = self.node.applier.state_machine.price
        prices = set()
        for reply in self.replies:
            match self.request, reply:
                case (requests.StoreQuery(), requests.QueryReply()) | (
                    _,
                    requests.JobsReply() | requests.SnapshotPart(),
                ):
                    prices.add(own)
                case requests.ForceSnapshot(), requests.Done():
                    prices.add(RIGHT if self._replaced_at and reply.index >= self._replaced_at else own)
                case _, requests.QueryReply() | requests.ProposeReply():
                    prices.update(each for each in reply.results if isinstance(each, bytes))
                case _, Event():
                    prices.add(reply.result)
        return prices

    @property
    def has_failed(self):
        """Whether the caller has got an error."""
        return any(isinstance(reply, requests.Failure) for reply in self.replies)


def read(*commands, consistency=Consistency.LINEARIZABLE):
    return requests.Query(request_id=1, consistency=consistency, commands=[*commands], timeout_ns=TIMEOUT_NS)


# --- the ways: each makes a purchase, and asks for something that depends on it ---------------------------------------


def command(shop):
    opened = shop.cluster.reply(shop.node, requests.OpenSessionRequest(request_id=1, nonce=b"n" * 16, ttl_ns=0))
    shop.withhold()
    shop.ask(requests.Propose(1, CommandBatch(session=opened.session, base_sequence=0, acked=0, commands=[b"buy"])))


def repeated_command(shop):
    """Its result comes from the session table."""
    command(shop)
    shop.ask(shop.request)


def query(shop, text=b"paid", consistency=Consistency.LINEARIZABLE):
    shop.buy()
    shop.ask(read(text, consistency=consistency))


def lease_query(shop):
    query(shop, consistency=Consistency.LEASE)


def stale_query(shop):
    query(shop, consistency=Consistency.STALE)


def statement(shop):
    """Clients send the statements of a transaction as stale queries."""
    query(shop, b"statement", Consistency.STALE)


def early_reply(shop, text=b"paid", consistency=Consistency.LINEARIZABLE):
    """The first query of a work item has its result while the second one is slow."""

    def notice(found):
        shop.node.replica.calls.queries.on_slow_query(found.token, found.results, 1, shop.node.now, notifies=False)

    shop.buy()
    shop.before_result[QueryResult] = notice
    shop.ask(read(text, text, consistency=consistency))


def early_statement(shop):
    early_reply(shop, b"statement", Consistency.STALE)


def begin_in_background(shop, text=b"slow", consistency=Consistency.LINEARIZABLE):
    """Return a function that runs the rest of the query."""
    begun = []
    with mock.patch.object(shop.node._apply, "_finish_query", begun.append):
        shop.ask(read(text, consistency=consistency))
        shop.cluster.world.run_until(lambda: begun)
    return partial(run_background_work, begun[0], has_deadline=False)


def deliver(shop, found):
    shop.node.enter(lambda: shop.node.replica.on_work_done(found))
    shop.run()


def background_query(shop, *arguments):
    """It begins before the purchase, and reads the state after it."""
    finish = begin_in_background(shop, *arguments)
    shop.buy()
    deliver(shop, finish())


def background_statement(shop):
    background_query(shop, b"slow statement", Consistency.STALE)


def stale_background_query(shop):
    background_query(shop, b"slow", Consistency.STALE)


def overtaking_background_query(shop):
    """It reads the purchase, and returns before the apply thread has reported that entry."""
    finish = begin_in_background(shop)
    shop.withhold()
    shop.before_result[ApplyResult] = lambda _: shop.node.replica.on_work_done(finish())
    shop.buy()


def late_background_query(shop):
    """It reads the purchase, and returns only after the leader's decision."""
    finish = begin_in_background(shop)
    shop.buy()
    shop.after_decision = partial(deliver, shop, finish())


def shortcut(shop):
    shop.buy()
    node = shop.node
    shop.request = requests.StoreQuery(request_id=1, consistency=Consistency.STALE, commands=[encode(GetKey("a"))])
    with mock.patch("octopii.node.shortcut.boot_time", return_value=node.now):
        shop.replies = [
            Shortcut(node.replica, node.applier, is_idle=lambda: True).answer(shop.request, ClientRole.READ)
        ]


def claim(shop):
    """The leader answers it, whichever node the worker asks."""
    worker = AddWorker(FIRST_CLIENT_LEASE, 600.0, "worker", [DeclaredTask("mail", "default", "", None)])
    other = shop.cluster.client()
    shop.cluster.wait(other.propose(encode(worker), for_store=True))
    shop.buy()
    shop.ask(requests.WaitForJobs(1, WaitingClaim(FIRST_CLIENT_LEASE, 1, 1), hash_names(["mail"])))
    other.propose(encode(Enqueue("mail", "default", b"")), for_store=True)
    shop.run()


def snapshot(shop, consistency=Consistency.LINEARIZABLE):
    shop.buy()
    shop.ask(requests.ForceSnapshot(1, TIMEOUT_NS, consistency))


def stale_snapshot(shop):
    snapshot(shop, Consistency.STALE)


def delayed_snapshot(shop):
    """The purchase comes after its read index, but is in the snapshot."""
    with mock.patch.object(shop.node.replica.snapshots.snapshotter, "is_suspended", True):
        shop.ask(requests.ForceSnapshot(1, TIMEOUT_NS))
        shop.buy()
    shop.run()


def download(shop):
    """It names no consistency, and has to work for a stale snapshot too."""
    stale_snapshot(shop)
    shop.ask(requests.FetchSnapshot(request_id=1, index=0, position=0))


def subscription(shop):
    shop.buy()
    shop.ask(Observe(1, b"paid"))
