"""A class with tables under kills, full disks and deploys, and then a cluster that is restored from its archive.

The deploys add scripts, and the network between the nodes fails meanwhile.

Its commands fail at each step, catch errors and call each other, beside SQL clients. Fields, rows and jobs must agree
with each other and with every result.
"""

import asyncio
import contextlib
import random
import time

from octopii import ApplyFailed, Client, CommandError, NotApplied, OutcomeUnknown, sql
from octopii.replica.deploy.phases import Phase
from tests.chaos.clients import CALL_SECONDS
from tests.chaos.deploys.hosts import Hosts, Release
from tests.chaos.deploys.network_faults import NetworkFaults
from tests.chaos.deploys.rollouts import Operator, rounds
from tests.chaos.deploys.run import MIN_ROUNDS, DeployReport, caught_up, run_scenario
from tests.chaos.disks import SmallDisk, may_mount
from tests.chaos.nemesis import RECOVERY_SECONDS
from tests.chaos.proxy import ProxyNetwork
from tests.sql.tables import depot
from tests.sql.tables.deliveries import Deliveries, check_contents, job_keys
from tests.sql.tables.depot import Depot
from tests.support.waiting import eventually, until

CALLERS = 4

PAUSE_SECONDS = 0.1
"""Average time between two writes of a caller."""

FULL_SECONDS = 3.0
"""For how long a disk stays full."""

ADD_BALLAST = (
    "WITH n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM n LIMIT 1500) INSERT INTO ballast SELECT zeroblob(3900) FROM n"
)
"""This makes the database large enough for a pre-copy."""


async def tables(*, minutes, seed, say, keep=None):
    """Run the scenario of this module."""
    return await run_scenario(Scenario, DeployReport(seed, minutes, "Tables"), say, keep)


class DepotHosts(Hosts):
    """The nodes run releases of `depot.py`. Those in `disks` have their data there.

    Call `attach` before they start.
    """

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.disks = {}
        self.network = None

    async def attach(self, network):
        self.network = network
        for node_id in self.addresses:
            await network.attach(node_id)
            self.addresses[node_id] = network.address(node_id)

    def install(self, node_id):
        return self.installed[node_id].install(self.directory, depot)

    def command(self, node_id):
        command = super().command(node_id)
        command[command.index("--state-machine") + 1] = "shop:Depot"
        command[command.index("--bind") + 1] = self.network.bind_address(node_id)
        command += ["--advertise", self.addresses[node_id]]
        if node_id in self.disks:
            command[command.index("--data-dir") + 1] = str(self.disks[node_id].directory / "node")
        return command


class Scenario:
    """The steps of a run. `stack` ends its processes, disks and clients."""

    expected_errors = ("store() raised", "store_each() raised", "compact() raised")

    def __init__(self, directory, report, stack, say):
        self._directory = directory
        self._report = report
        self._stack = stack
        self._say = say
        self._rng = random.Random(f"callers {report.seed}")
        self._workload = Deliveries()
        self._results = []
        self._is_writing = True
        self.clusters = []

    async def run(self):
        """Deploy, compare the nodes, lose all of them, and restore."""
        (self._directory / "archive").mkdir(parents=True)
        archive = ("--archive", str(self._directory / "archive"))
        hosts = await self._start("cluster", Release(), *archive, has_small_disks=may_mount(self._directory / "probe"))
        client = await self._stack.enter_async_context(Client(hosts.all_addresses, timeout=RECOVERY_SECONDS))
        async with sql.connect_async(client, autocommit=True) as db:
            await db.execute(ADD_BALLAST)
        await self._write_under_faults(hosts)

        async def is_counted():
            return not (await client.call(Depot.contents)).due

        await eventually(is_counted, "the last compaction that writes rows has run", RECOVERY_SECONDS)
        contents = await client.call(Depot.contents)
        check_contents(contents)
        self._workload.check_results(contents, self._results)
        self._count_events(hosts, contents)
        async with sql.connect_async(client, autocommit=True) as db:
            (scripts,) = await (await db.execute("SELECT count(*) - 1 FROM octopii_schema")).fetchone()
        assert scripts == hosts.installed[1].scripts, f"{hosts.installed[1]} has run {scripts} new scripts"
        self._report.events["new scripts that have run"] = scripts
        await self._compare(hosts, contents)

        await hosts.wait_for_archive(await client.read_index())
        hosts.kill()
        restored = await self._start("cluster-restored", hosts.installed[1], *archive, "--restore", archive[1])
        await self._compare(restored, contents)
        self._report.events["restores of the newest state"] += 1

    async def _start(self, name, release, *options, has_small_disks=False):
        hosts = DepotHosts(self._directory / name, release, *options)
        for node_id in hosts.addresses if has_small_disks else ():
            hosts.disks[node_id] = SmallDisk(hosts.directory / f"disk-{node_id}")
            self._stack.callback(hosts.disks[node_id].close)
        network = ProxyNetwork(random.Random(f"packets {self._report.seed}"))
        self._stack.push_async_callback(network.close)
        await hosts.attach(network)
        self._stack.callback(hosts.kill)
        self.clusters.append(hosts.directory)
        await hosts.start_and_wait()
        return hosts

    async def _write_under_faults(self, hosts):
        began = time.monotonic()
        operator = Operator(hosts, self._report.events, self._say, adds_scripts=True)
        rng = random.Random(f"network {self._report.seed}")
        network_faults = NetworkFaults(hosts.network, rng, self._report.events, self._say)
        callers = [asyncio.ensure_future(self._call(hosts.all_addresses)) for _ in range(CALLERS)]
        try:
            for plan in rounds(random.Random(self._report.seed)):
                self._say(f"round {plan.number}: {plan}")
                async with network_faults.happening():
                    await operator.play(plan)
                self._report.events[f"rounds: {plan.kind}"] += 1
                await self._wait_for_results()
                if hosts.disks:
                    await self._fill_disks(hosts, plan.order[: self._rng.choice((1, 1, 3))])
                    await self._wait_for_results()
                if plan.number >= MIN_ROUNDS and time.monotonic() > began + self._report.minutes * 60:
                    break
        finally:
            self._is_writing = False
            await asyncio.gather(*callers)
        self._report.minutes = (time.monotonic() - began) / 60

    async def _fill_disks(self, hosts, node_ids):
        """A node whose database cannot grow halts. Restart it when there is space again, as its status says."""
        self._say(f"the disks of nodes {node_ids} are full")
        for node_id in node_ids:
            await asyncio.to_thread(hosts.disks[node_id].fill)
        await asyncio.sleep(FULL_SECONDS)
        for node_id in node_ids:
            hosts.disks[node_id].empty()
            self._report.events["full disks"] += 1

        async def have_answered():
            statuses.update(await hosts.statuses())
            return statuses.keys() == hosts.addresses.keys()

        statuses = {}
        await eventually(have_answered, "all nodes tell their status", RECOVERY_SECONDS)
        for node_id, status in statuses.items():
            if status["failure"]:
                assert node_id in node_ids, status["failure"]
                assert "OSError" in status["failure"], status["failure"]
                self._report.events["halts at a full disk"] += 1
                hosts.kill(node_id)
        await hosts.start_and_wait()

    async def _wait_for_results(self):
        wanted = len(self._results) + 5 * CALLERS
        await until(lambda: len(self._results) >= wanted, "writes have results again", RECOVERY_SECONDS)

    async def _call(self, addresses):
        async with Client(self._rng.sample(addresses, 3), timeout=CALL_SECONDS) as client:
            while self._is_writing:
                command = self._workload.command(self._rng)
                try:
                    self._results.append((command, await client.propose(command)))
                except (CommandError, ApplyFailed) as error:
                    self._results.append((command, error))
                except (NotApplied, OutcomeUnknown):
                    self._report.events["writes without a result"] += 1
                with contextlib.suppress(NotApplied, OutcomeUnknown):
                    in_fields, in_rows = await client.call(Depot.count)
                    assert in_fields == in_rows, f"a query finds {in_fields} parcels in fields, and {in_rows} in rows"
                await asyncio.sleep(self._rng.expovariate(1 / PAUSE_SECONDS))

    def _count_events(self, hosts, contents):
        events = self._report.events
        logs = "".join(hosts.log_path(node_id).read_text() for node_id in hosts.addresses)
        events["holds after a pre-copy"] = logs.count(Phase.CAUGHT_UP.value)
        events["pre-copies that a node has given up"] = logs.count("gives up the pre-copy")
        events["releases that have served"] = len({release for _, _, release, _, _ in contents.parcels.values()})
        events["compactions that have written rows"] = len(contents.stocktakings)
        events["writes with a result"] = len(self._results)

    async def _compare(self, hosts, contents):
        """Check that each node has these contents itself, and their jobs."""
        for node_id, address in hosts.addresses.items():
            where = f"node {node_id} of {hosts.directory.name}"
            async with caught_up(address) as client:
                if await client.call(Depot.contents.options(consistency="stale")) != contents:
                    self._report.problems.append(f"{where} has other fields or rows")
                if sorted(job.key for job in await client.jobs.list()) != job_keys(contents):
                    self._report.problems.append(f"{where} has other jobs")
