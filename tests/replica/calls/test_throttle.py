"""An overloaded cluster works at its capacity, serves others, and refuses nothing that it could have done in time."""

from functools import partial

import pytest

from octopii import CallTimeout, NoLeader, Overloaded, OverloadTimeout
from octopii.replica.calls.throttle import Throttle
from octopii.store.messages import EndLeases, GetKey, encode
from octopii.wire.entries import CommandBatch
from octopii.wire.requests import Consistency, PauseRequest, Propose, ProposeReply, TransferLeader
from tests.replica.calls.loaded_clusters import CAPACITY, CHEAP, COST, TIMEOUT, LoadedCluster, failures, seconds
from tests.support.sampling import sample

pytestmark = pytest.mark.integration

CALLS = {
    "commands": LoadedCluster.write,
    "queries": LoadedCluster.read,
    "both": lambda loaded, client: loaded.rng.choice([loaded.write, loaded.read])(client),
    "traced": partial(LoadedCluster.write, headers=b"trace"),
    "uneven": lambda loaded, client: loaded.write(client, loaded.rng.choice([0.01] * 9 + [0.31])),
}
CLIENTS = {
    "one": lambda loaded: [loaded.client()],
    "eight": lambda loaded: [loaded.client() for _ in range(8)],
    "crowd": lambda loaded: [loaded.client() for _ in range(150)],
    "every node": lambda loaded: [loaded.client(node) for node in loaded.cluster.nodes.values()],
}
SPIKES = [
    ("commands", "eight", 2),
    ("queries", "eight", 5),
    ("commands", "one", 10),
    ("commands", "crowd", 3),
    ("commands", "every node", 3),
    ("queries", "one", 2),
    ("both", "eight", 3),
    ("traced", "one", 3),
    ("uneven", "eight", 3),
]


def read_key(client):
    return client.query(command=encode(GetKey("key")), for_store=True)


def is_in_order(calls):
    positions = [int(call.result[0]) for call in calls if call.result]
    return positions == sorted(positions)


@pytest.mark.parametrize("case", sample(SPIKES, *SPIKES[:2]), ids=str)
def test_spike_is_survived(case):
    """Goodput, errors, the waits of others, recovery and elections all stay within their bounds."""
    kind, callers, factor = case
    loaded = LoadedCluster()
    call, clients = partial(CALLS[kind], loaded), CLIENTS[callers](loaded)
    reader, writer = loaded.client(), loaded.client()
    calm = 2 + len(clients) * 2 / CAPACITY  # until the costs are known
    writes = loaded.offer(partial(loaded.write, cost=COST / 10), [writer], 1, calm + 30)
    loaded.offer(call, clients, CAPACITY / 2, calm)
    loaded.world.run(calm)

    spike = loaded.offer(call, clients, factor * CAPACITY, 30)
    reads = loaded.offer(read_key, [reader], 1, 30)
    loaded.offer(call, clients, CAPACITY / 2, TIMEOUT, after=30)
    later = loaded.offer(loaded.write, clients, CAPACITY / 2, 3, after=30 + TIMEOUT)
    loaded.world.run(44)

    assert loaded.goodput(spike, 30) > 0.9
    unknown = [error for error in failures(spike) if not isinstance(error, OverloadTimeout)]
    assert len(unknown) <= (0.02 * len(spike) if kind == "uneven" else 0)
    assert not failures(reads + writes + later)
    assert max(map(seconds, reads + writes)) < 2
    assert max(map(seconds, later)) < 0.5
    assert loaded.elections == 0


def test_spike_without_the_throttle_leaves_no_goodput(monkeypatch):
    """So the simulated cost takes effect."""
    monkeypatch.setattr(Throttle, "take", lambda *_: False)
    loaded = LoadedCluster()
    spike = loaded.offer(partial(loaded.write, timeout=2), [loaded.client()], 2 * CAPACITY, 5)
    loaded.world.run(8)
    assert {type(call.error) for call in spike[-100:]} == {CallTimeout}


def test_retries_after_a_short_spike_die_down():
    """The third tries are an excess too, 14 s after the spike. One timeout later, calls have to be quick."""
    loaded = LoadedCluster()

    def try_write(client, pauses=(1, 2)):
        call = loaded.write(client)
        if pauses:
            call.on_end = lambda _: call.error and loaded.world.at(pauses[0], lambda: try_write(client, pauses[1:]))
        return call

    clients = CLIENTS["eight"](loaded)
    loaded.offer(try_write, clients, 5 * CAPACITY, 5)
    calls = loaded.offer(try_write, clients, CAPACITY / 2, 26, after=5)
    loaded.world.run(32)
    assert all(call.result and seconds(call) < 0.5 for call in calls[-25:])


def test_callers_that_wait_for_their_answers_are_not_refused_after_a_spike():
    """Their queue of four seconds does not grow."""
    loaded = LoadedCluster()
    client = loaded.client()

    def write_again(_call=None):
        loaded.write(client).on_end = write_again

    for number in range(100):
        loaded.world.at(number * COST / 2, write_again)
    loaded.offer(loaded.write, [loaded.client()], 3 * CAPACITY, 12)
    loaded.world.run(12 + TIMEOUT)
    refused = len(failures(client.calls))
    loaded.world.run(12)
    assert len(failures(client.calls)) == refused > 0


def test_waves_of_calls_keep_the_state_machine_busy():
    """Shedding does not cut into the newest wave."""
    loaded = LoadedCluster()
    client = loaded.client()
    loaded.offer(lambda each: [loaded.write(each) for _ in range(10 * CAPACITY)], [client], 1 / 5, 30)
    loaded.world.run(30)
    assert loaded.goodput(client.calls, 30) > 0.9


@pytest.mark.parametrize(("cost", "timeout"), [(COST, 0.5), (0.7, TIMEOUT)], ids=["short timeout", "long commands"])
def test_goodput_stays_with_few_calls_in_a_timeout(cost, timeout):
    """The margins do not use up the timeout."""
    loaded = LoadedCluster()
    calls = loaded.offer(partial(loaded.write, cost=cost, timeout=timeout), [loaded.client()], 3 / cost, 150 * cost)
    loaded.world.run(150 * cost)
    assert loaded.goodput(calls, 150 * cost) > 0.9


@pytest.mark.parametrize("round_trip", [0.05, 0.3])
def test_goodput_stays_over_long_distances(round_trip):
    """The backlog grows with the time of a commit."""
    loaded = LoadedCluster(round_trip=round_trip)
    calls = loaded.offer(loaded.write, [loaded.client()], 2 * CAPACITY, 15)
    loaded.world.run(15)
    assert loaded.goodput(calls, 15) > 0.9


def test_import_with_a_long_timeout_holds_nobody_up_and_loses_nothing():
    """Not even when a call of its own client runs out of time."""
    loaded = LoadedCluster()
    importer, other = loaded.client(), loaded.client()
    rows = loaded.offer(partial(loaded.write, timeout=120), [importer], 300, 2)
    impatient = loaded.offer(loaded.write, [importer], 1, 1, after=1.5)
    others = loaded.offer(loaded.write, [other], 5, 20, after=2)
    loaded.world.run(30)
    assert isinstance(impatient[0].error, OverloadTimeout)
    assert all(call.result for call in rows + others)
    assert max(map(seconds, others)) < 0.5
    assert is_in_order(rows)


def test_import_gets_a_share_in_a_lasting_overload():
    """All other calls have earlier deadlines."""
    loaded = LoadedCluster()
    importer = loaded.client()
    loaded.offer(loaded.write, [loaded.client()], 3 * CAPACITY, 35)
    rows = loaded.offer(partial(loaded.write, timeout=600), [importer], 100, 1, after=15)
    loaded.world.run(35)
    assert sum(call.ended_at > loaded.world.now - 15 for call in rows) >= 3


def test_clients_whose_cheap_calls_turn_costly_recover():
    """Their first costly calls pass the throttle, and get no results in time from which they could learn."""
    loaded = LoadedCluster()
    calls = []

    def write_again(client):
        calls.append(loaded.write(client, 0.1, timeout=2))
        calls[-1].on_end = lambda _: write_again(client)

    for client in [loaded.client() for _ in range(60)]:
        write_again(client)
    loaded.world.run(14)
    assert sum(call.ended_at > loaded.world.now - 4 for call in calls if call.result) > 0.9 * 40


def test_throttled_client_sends_its_commands_in_batches():
    """The calls begin one by one, but most share a request."""
    loaded = LoadedCluster()
    client = loaded.client()
    calls = loaded.offer(partial(loaded.write, cost=0.004), [client], 500, 2)
    loaded.world.run(5)
    assert all(call.result for call in calls)
    assert sum(loaded.leader.replica.statistics.commands.seconds.report()["counts"]) < len(calls) / 2


def test_client_of_a_slow_node_sends_its_puts_in_batches():
    """Nothing throttles writes to the store, and one request for each would use up the node's thread."""
    loaded = LoadedCluster()
    client = loaded.client()
    loaded.write(loaded.client(), cost=3)
    before = loaded.leader.replica.raft.last_index
    calls = loaded.offer(end_lease, [client], 50, 2.5, after=0.1)
    loaded.world.run(4)
    assert all(call.result for call in calls)
    assert loaded.leader.replica.raft.last_index - before < len(calls) / 3


def test_outage_is_no_overload_for_a_client_that_was_collecting_writes():
    """A handler of `NoLeader` has to get the calls that begin later."""
    loaded = LoadedCluster()
    client = loaded.client()
    loaded.write(loaded.client(), cost=3)
    loaded.offer(end_lease, [client], 50, 1.5, after=0.1)
    loaded.world.run(1.6)
    for node in loaded.cluster.nodes.values():
        node.crash()
    loaded.world.run(20)
    loaded.cluster.wait(late := end_lease(client))
    assert type(late.error) is NoLeader


def test_slow_commit_does_not_widen_a_later_backlog():
    """Reads of keys stay quick beside an overload of queries."""
    loaded = LoadedCluster()
    client, other = loaded.client(), loaded.client()
    loaded.leader.replica.statistics.commit_seconds = 3.0
    loaded.offer(loaded.read, [client], 3 * CAPACITY, 3)
    reads = loaded.offer(read_key, [other], 1, 5)
    loaded.world.run(10)
    assert max(map(seconds, reads)) < 0.5


# --- needless refusals ------------------------------------------------------------------------------------------------


def stall(loaded):
    """Stands for a snapshot that all nodes take."""
    for node in loaded.cluster.nodes.values():
        node.is_apply_stuck = True
        loaded.world.at(3, node.release_stuck_work)


def pause(loaded, duration=2):
    operator = loaded.cluster.client()
    operator.request(PauseRequest(request_id=0, is_paused=True))
    loaded.world.at(duration, lambda: operator.request(PauseRequest(request_id=0, is_paused=False, force=True)))


EVENTS = {
    "nothing": lambda loaded: None,
    "stall": stall,
    "pause": pause,
    "failover": lambda loaded: loaded.leader.kill(),
    "transfer": lambda loaded: loaded.cluster.request(loaded.leader, TransferLeader(1, loaded.cluster.followers[0].id)),
    "long command": lambda loaded: loaded.write(loaded.cluster.clients[0], 3.0),
    "broken connection": lambda loaded: loaded.cluster.clients[0].break_connections(),
}


@pytest.mark.parametrize("event", EVENTS)
def test_burst_that_fits_its_timeout_succeeds_in_order(event):
    """The event comes while most of its calls are throttled."""
    loaded = LoadedCluster()
    client = loaded.client()
    burst = [loaded.write(client) for _ in range(235 if event == "nothing" else 150)]
    loaded.world.at(1.5, partial(EVENTS[event], loaded))
    loaded.cluster.wait(*burst)
    assert not failures(burst)
    assert is_in_order(burst)
    loaded.check()


def test_burst_soon_after_an_overload_succeeds():
    """Shedding has ended, because the first burst was only a little too long."""
    loaded = LoadedCluster()
    client = loaded.client()
    first = [loaded.write(client) for _ in range(260)]
    second = loaded.offer(loaded.write, [client], 4 * CAPACITY, 1, after=11.5)
    loaded.world.run(17)
    assert failures(first)
    assert all(call.result for call in second)


def end_lease(client):
    return client.propose(encode(EndLeases([1])), for_store=True)


def test_write_to_the_store_stays_behind_earlier_commands():
    """So the release of a lock follows the work under it."""
    loaded = LoadedCluster()
    client = loaded.client()
    burst = [loaded.write(client) for _ in range(100)]
    release = end_lease(client)
    loaded.cluster.wait(*burst, release)
    assert not failures([*burst, release])
    assert release.ended_at >= burst[-1].ended_at


def run_pause(seed, *, breaks_connection=False):
    """Return the commands and the writes to the store of a client that is throttled when a pause of 2 s begins."""
    loaded = LoadedCluster(seed)
    client = loaded.client()
    commands = loaded.offer(loaded.write, [client], 60, 1.5)
    writes = loaded.offer(end_lease, [client], loaded.rng.uniform(10, 200), 1, after=1.2)
    loaded.world.at(1.5, partial(pause, loaded))
    if breaks_connection:
        loaded.world.at(loaded.rng.uniform(1, 1.5), client.break_connections)
    loaded.world.run(12)
    assert all(call.result for call in commands + writes)
    return commands, writes


@pytest.mark.parametrize("seed", range(6))
def test_writes_to_the_store_pass_paused_commands_in_order(seed):
    """Keys and locks work during a pause, also those that were waiting behind commands when it began."""
    _, writes = run_pause(seed)
    assert max(map(seconds, writes)) < 1
    assert writes == sorted(writes, key=lambda call: call.ended_at)


@pytest.mark.parametrize("seed", range(6))
def test_commands_keep_their_order_if_the_connection_breaks_before_a_pause(seed):
    """Throttled commands are refused sooner than earlier ones that have gone through the log."""
    commands, _ = run_pause(seed, breaks_connection=True)
    assert is_in_order(commands)


@pytest.mark.parametrize("seed", [4, 9])
def test_writes_keep_their_order_if_a_throttled_client_reconnects_to_a_follower(seed):
    """It moves on to the leader before that follower has said that it throttles them too."""
    loaded = LoadedCluster(seed)
    client = loaded.client()
    for _ in range(60):
        loaded.write(client)
    writes = loaded.offer(end_lease, [client], 500, 0.2, after=0.45)
    loaded.world.at(0.5, client.break_connections)
    loaded.world.run(4)
    assert not failures(writes)
    assert writes == sorted(writes, key=lambda call: call.ended_at)


def test_writes_to_the_store_go_on_in_a_long_pause_after_a_broken_connection():
    """The resent commands keep their numbers. New numbers for the others in each round would fill the window."""
    loaded = LoadedCluster()
    client = loaded.client()
    for _ in range(35):  # so few are left at the pause that their retries are not throttled
        loaded.write(client, timeout=60)
    loaded.world.at(0.3, client.break_connections)
    loaded.world.at(0.6, partial(pause, loaded, 25))
    loaded.world.run(3)
    for _ in range(20):
        client.propose(*[loaded.cluster.name() for _ in range(50)], timeout=60)
    writes = loaded.offer(end_lease, [client], 1, 17)
    loaded.world.run(30)
    assert all(call.result for call in client.calls)
    assert max(map(seconds, writes)) < 1


def test_cheap_calls_behind_one_long_command_succeed():
    """By the estimate, each of them would take as long."""
    loaded = LoadedCluster()
    client = loaded.client()
    calls = [loaded.write(client, 8.5), *(loaded.write(client, CHEAP) for _ in range(400))]
    loaded.cluster.wait(*calls)
    assert not failures(calls)


def run_bursts(seed):
    """Return the calls of some generated bursts."""
    loaded = LoadedCluster(seed)
    rng = loaded.rng
    for clients in [[loaded.client() for _ in range(rng.choice([1, 2, 20]))] for _ in range(3)]:
        cost, duration = rng.choice([0.02, 0.05, 0.3]), rng.uniform(0.1, 3)
        call = partial(rng.choice([loaded.write, loaded.read]), cost=cost, timeout=rng.choice([10, 10, 30]))
        loaded.offer(call, clients, rng.uniform(2, 5) / cost / duration, duration, after=rng.uniform(0, 5))
    loaded.world.run(22)
    return [call for client in loaded.cluster.clients for call in client.calls]


@pytest.mark.parametrize("seed", sample(range(40), 0, 1))
def test_bursts_that_succeed_without_the_throttle_succeed_with_it(seed, monkeypatch):
    """Only the last twentieth of a timeout is exempt."""
    throttled = run_bursts(seed)
    monkeypatch.setattr(Throttle, "take", lambda *_: False)
    plain = run_bursts(seed)
    assert not failures(throttled) or max(map(seconds, plain)) > 0.95 * TIMEOUT


def test_request_without_a_patience_is_never_refused():
    """Old clients send such requests."""
    loaded = LoadedCluster()
    session = loaded.client().protocol.session_id
    spike = loaded.offer(partial(loaded.write, timeout=2), [loaded.client()], 5 * CAPACITY, 5)
    loaded.world.run_until(lambda: bool(failures(spike)))
    batch = CommandBatch(session=session, base_sequence=1, acked=1, commands=[b"old"])
    assert type(loaded.cluster.reply(loaded.leader, Propose(1, batch))) is ProposeReply


def test_commands_keep_their_order_when_their_client_moves_to_another_node():
    """New ones wait until the first node has served its queue."""
    loaded = LoadedCluster()
    client = loaded.client()
    follower = loaded.cluster.followers[0]
    calls = loaded.offer(loaded.write, [client], 3 * CAPACITY, 2)
    loaded.world.run(1)
    client.protocol._inflight.endpoints.on_leader_hint(follower.id, follower.address, loaded.world.now)
    loaded.world.run(8)
    assert all(call.result for call in calls)
    assert is_in_order(calls)


# --- faults and limits ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", sample(range(30), 0, 1))
def test_outcomes_are_true_under_overload_and_faults(seed):
    """No call that was reported as not applied is in the state, and the throttles end empty."""
    loaded = LoadedCluster(seed)
    clients = [loaded.client(), *CLIENTS["every node"](loaded)]
    calls = loaded.offer(partial(loaded.write, timeout=3), clients, 3 * CAPACITY, 10)
    for event in loaded.rng.sample(sorted(EVENTS.keys() - {"pause", "transfer"}), 3):
        loaded.world.at(loaded.rng.uniform(3, 9), partial(EVENTS[event], loaded))
    loaded.world.run(15)
    loaded.check()
    assert any(isinstance(error, OverloadTimeout) for error in failures(calls))
    loaded.world.run(12)
    for node in loaded.cluster.nodes.values():
        throttle = node.replica.calls.throttle
        assert (throttle.flows, throttle.commands.calls, throttle.commands.size) == ({}, 0, 0)


def test_refusal_of_a_second_try_leaves_the_outcome_unknown():
    """The client cannot know that the first try was only throttled."""
    loaded = LoadedCluster()
    client = loaded.client()
    calls = [loaded.write(client, timeout=3) for _ in range(150)]
    loaded.world.at(0.5, client.break_connections)
    loaded.cluster.wait(*calls)
    assert {type(error) for error in failures(calls)} == {CallTimeout}


def test_outage_is_not_called_an_overload():
    """Stale queries go on meanwhile."""
    loaded = LoadedCluster()
    last, other = loaded.cluster.followers
    client = loaded.client(last)
    loaded.leader.kill()
    other.kill()
    loaded.world.run(2.5)
    calls = [loaded.read(client, timeout=3) for _ in range(200)]
    stale = client.query(Consistency.STALE)
    loaded.cluster.wait(*calls)
    assert {type(call.error) for call in calls} == {NoLeader}
    assert seconds(stale) < 0.1
    assert not last.replica.calls.throttle.warning


@pytest.mark.parametrize(("limit", "value"), [("max_pending_calls", 50), ("max_pending_bytes", 4 << 20)])
def test_throttle_refuses_at_its_limits(limit, value):
    """The error names the setting."""
    loaded = LoadedCluster(**{limit: value})
    client = loaded.client()
    query = b"x" * 50_000 + b" 0.04"
    calls = [client.query(command=query) for _ in range(150)]
    loaded.cluster.wait(*calls)
    assert {(type(error), error.limit) for error in failures(calls)} == {(Overloaded, limit)}


def test_empty_batches_count_for_the_limit():
    """Otherwise they could fill the memory."""
    loaded = LoadedCluster(max_pending_calls=50)
    replies = []
    loaded.leader.reply_to["client"] = replies.append
    for number, commands in enumerate([[b"x"] * 40, [b"y"], *[[]] * 60]):
        batch = CommandBatch(session=1, base_sequence=40 * number, acked=0, commands=commands)
        loaded.leader.take_request("client", Propose(number, batch, patience_ms=10_000))
    assert replies[-1].detail == "max_pending_calls"


def test_warning_lasts_as_long_as_the_overload():
    """A short wait raises none."""
    loaded = LoadedCluster()
    warnings = loaded.leader.replica.status.warnings
    loaded.offer(loaded.write, [loaded.client()], 3 * CAPACITY, 2)
    loaded.world.run(1)
    assert warnings.find() == {}
    loaded.world.run(3)
    assert list(warnings.find()) == ["overloaded"]
    loaded.world.run(8)
    assert warnings.find() == {}
