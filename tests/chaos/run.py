"""One run of a chaos test: a cluster, its clients, the nemesis, and the checks at the end."""

import asyncio
import json
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from octopii import Client
from octopii.sim import Outcome, check_history
from tests.chaos.blocking import dialling_early
from tests.chaos.clients import Recorder, Workload
from tests.chaos.cluster import ChaosCluster, complaints
from tests.chaos.machine import chaos_model
from tests.chaos.namespaces import NamespaceNetwork, remove_leftovers
from tests.chaos.nemesis import Nemesis, info_of
from tests.chaos.network import Network
from tests.chaos.proxy import ProxyNetwork
from tests.chaos.report import Report
from tests.chaos.store_clients import TTL_ELECTIONS

CLIENTS = 8

CONVERGE_SECONDS = 60.0
"""Seconds after the last fault within which all nodes must have applied the same entries."""


async def chaos(
    *,
    nodes: int,
    minutes: float,
    seed: int,
    namespaces: bool,
    rate: float,
    say: Callable[[str], None],
    only: Collection[str] = (),
    keep: Path | None = None,
) -> Report:
    """Run one cluster with faults, and check the history of its clients. Always cleans up.

    If a problem was found, the nodes' directories are copied to `keep`.
    """
    rng = random.Random(seed)
    remove_leftovers()
    network: Network = NamespaceNetwork() if namespaces else ProxyNetwork(random.Random(rng.random()))
    report = Report(nodes=nodes, network=network.name, seed=seed, minutes=minutes)
    cluster = partial(ChaosCluster, network=network, size=nodes)
    return await run_cluster(cluster, partial(Nemesis, only=only), report, rng, rate=rate, say=say, keep=keep)


async def run_cluster(
    create_cluster: Callable[[Path], ChaosCluster],
    create_nemesis: Callable[..., Nemesis],
    report: Report,
    rng: random.Random,
    *,
    rate: float,
    say: Callable[[str], None],
    keep: Path | None,
) -> Report:
    """Do what `chaos` does with any cluster and nemesis, and return the completed report."""
    with tempfile.TemporaryDirectory(prefix="octopii-chaos-", ignore_cleanup_errors=True) as directory:
        cluster = create_cluster(Path(directory))
        try:
            with dialling_early():
                await _run(cluster, report, rng, rate, say, create_nemesis)
        finally:
            has_failed = report.problems or report.outages
            if has_failed:
                show_logs(cluster.directory, say)
            cluster.kill()
            if has_failed and keep is not None:
                shutil.copytree(directory, keep / f"seed-{report.seed}-{report.nodes}", dirs_exist_ok=True)
            await cluster.close()
    return report


async def _run(
    cluster: ChaosCluster,
    report: Report,
    rng: random.Random,
    rate: float,
    say: Callable[[str], None],
    create_nemesis: Callable[..., Nemesis],
) -> None:
    await cluster.found()
    recorder = Recorder()
    ttl = TTL_ELECTIONS * cluster.election_seconds
    workload = Workload(recorder, random.Random(rng.random()), lambda: cluster.all_addresses, ttl)
    nemesis = create_nemesis(cluster, recorder, workload, random.Random(rng.random()), say)
    await workload.begin_store()
    report.outcomes, report.faults, report.write_times = recorder.outcomes, nemesis.faults, recorder.write_times
    began, cpu_before = time.monotonic(), cluster.cpu_seconds()
    workload.start(clients=CLIENTS, rate=rate)
    try:
        await nemesis.run(began + report.minutes * 60)
    except AssertionError as error:  # NotRecovered, or a node that did not start
        report.problems.append(str(error))
    report.problems += await workload.stop()
    report.direct_queries = recorder.direct_queries
    report.problems += await workload.store.finish()
    say(f"the lock was granted {workload.store.granted} times")
    report.minutes = (time.monotonic() - began) / 60
    report.cpu_share = (cluster.cpu_seconds() - cpu_before) / (time.monotonic() - began)
    if not report.problems:
        report.problems += await _differences(cluster)
        async with Client(list(cluster.addresses.values())) as client:
            report.problems += await workload.read_everything(client)
        report.problems += complaints(cluster.directory)
    say(f"checking {len(recorder.history):,} operations")
    report.verdict = check_history(recorder.history, chaos_model())
    if report.verdict.outcome is Outcome.VIOLATION:
        report.problems.append("the history is not linearizable")
    elif report.verdict.outcome is Outcome.UNKNOWN:
        report.problems.append("unknown: the checker could not decide whether the history is linearizable")


async def _differences(cluster: ChaosCluster) -> list[str]:
    """Wait until all nodes have applied the same entries. Returns an error if they do not."""
    deadline = time.monotonic() + CONVERGE_SECONDS
    applied: dict[int, int] = {}
    while time.monotonic() < deadline:
        applied = {}
        for node_id in cluster.processes:
            applied[node_id] = (await info_of(cluster.addresses[node_id])).get("applied_index", -1)
        if len(set(applied.values())) == 1 and -1 not in applied.values():
            return []
        await asyncio.sleep(0.05)
    return [f"the nodes' applied indexes still differ after {CONVERGE_SECONDS:g} s: {json.dumps(applied)}"]


def show_logs(directory: Path, say: Callable[[str], None]) -> None:
    """Print the end of each node's log output, because the directory will be deleted."""
    for path in sorted(directory.glob("node-*.log")):
        for line in path.read_text().splitlines()[-15:]:
            say(f"{path.stem}: {line}")
