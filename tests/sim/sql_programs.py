"""SQL in simulated clusters, with transactions that hold the turn and send their statements ahead.

Such a transaction is open for many log entries, so snapshots and switches of the program fall into it. The clients of
`CounterTable` write meanwhile.
"""

from collections import Counter
from unittest import mock

from octopii.client.core.protocol import unwrap_result
from octopii.errors import NotApplied, OctopiiError
from octopii.jobs.messages import Enqueue
from octopii.jobs.table import NO_ARGUMENTS
from octopii.sim import Simulation
from octopii.sim.checks.invariants import Violation
from octopii.sim.traffic.programs import PAUSE_SECONDS, Programs, SimulatedLock
from octopii.sql import SqliteStateMachine
from octopii.sql.messages import (
    FOR_TRANSACTION,
    TURN,
    Applied,
    Block,
    CommitJobs,
    CommittedJobs,
    Expected,
    Read,
    Result,
    Statement,
    Transaction,
    Upload,
    decode_reply,
    encode,
)
from octopii.sql.uploads import encode_block
from tests.sql.counter_table import ADDED, CREATED, TIME, CounterTable

CREATE = Statement("CREATE TABLE IF NOT EXISTS sale (seed, part, luck DEFAULT (random()))")
JOB = Enqueue("receipt", "default", NO_ARGUMENTS)
WRITERS, PARTS = 2, 4


class Sellers(Programs):
    """Programs that insert `PARTS` rows and enqueue a job in each transaction."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.possible_rows = {}
        """The numbers of rows that each transaction may have left, by its seed."""
        self.crossings = 0
        """The number of transactions that began to upload under one program, and were committed under another."""

    def begin(self):
        """Start the writers."""
        self._is_active = True
        for _ in range(WRITERS):
            self._launch(self._sell)

    async def _sell(self, program):
        while self._is_active:
            await program.sleep(program.rng.expovariate(1 / PAUSE_SECONDS))
            lock = SimulatedLock(program, *TURN, limit=1, ttl=self._ttl, timeout=None, holder=FOR_TRANSACTION)
            seed = program.rng.getrandbits(63)
            self.possible_rows[seed] = {0}
            try:
                grant = await lock.acquire()
            except OctopiiError:
                continue
            try:
                await self._transact(program, grant.lease, seed)
            except NotApplied:
                self.possible_rows[seed] = {0}
            except OctopiiError:
                pass
            await lock.release()

    async def _transact(self, program, lease, seed):
        async def send(message, expected):
            (result,) = await program._result_of(program.client.propose(encode(message), timeout=self._ttl))
            reply = decode_reply(unwrap_result(result))
            reply = reply.reply if isinstance(reply, Applied) else reply
            if not isinstance(reply, expected) and not lease.is_lost:
                raise Violation("SQL", f"transaction {seed} still has the turn, but gets {reply}")
            return isinstance(reply, expected)

        size, switches, before = 0, self._world.observer.reference.programs.switches, []
        for part in range(PARTS):
            insert = Statement("INSERT INTO sale (seed, part) VALUES (?, ?)", [[seed, part]])
            data = encode_block(
                Block([CREATE, insert], [Expected(each.digest, None, TIME) for each in (CREATED, ADDED)])
            )
            if not await send(Upload(seed, False, size, data, lease.id), Result):
                return
            size += len(data)
            before.append(len(switches))
            await program.sleep(program.rng.expovariate(PARTS / PAUSE_SECONDS))
        self.possible_rows[seed] = {0, PARTS}
        commit = CommitJobs(Transaction(TIME, seed, [], [], False, lease.id, size), [JOB])
        self.possible_rows[seed] = {PARTS} if await send(commit, CommittedJobs) else {0}
        self.crossings += self.possible_rows[seed] == {PARTS} and len(switches) > before[0]

    def check(self, state):
        """Check that each transaction has all its rows if it was committed, and otherwise none."""
        reply = decode_reply(state.query(encode(Read(Statement("SELECT seed FROM sale")))))
        rows = Counter(seed for (seed,) in reply.rows) if isinstance(reply, Result) else Counter()
        for seed in sorted(rows.keys() | self.possible_rows.keys()):
            if rows[seed] not in (possible := self.possible_rows.get(seed, {0})):
                raise Violation("SQL", f"transaction {seed} has left {rows[seed]} rows instead of {sorted(possible)}")


def run_sql(seed, **plan):
    """Run a seed of the profile `rollouts`. Returns its report, and how many transactions crossed a switch."""
    sellers = []

    class Checked(CounterTable):
        def check_states(self, states):
            super().check_states(states)
            for state in states:
                sellers[0].check(state)

    def create(*arguments):
        sellers.append(Sellers(*arguments))
        return sellers[0]

    simulation = Simulation(SqliteStateMachine, workload=Checked, seed=seed, profile="rollouts", **plan)
    simulation.store_uses = ("locks",)
    with mock.patch("octopii.sim.simulation.Programs", create):
        return simulation.run(), sellers[0].crossings
