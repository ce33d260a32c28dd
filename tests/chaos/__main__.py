"""Chaos tests: clusters of real processes with faults.

    python -m tests.chaos [--minutes 10] [--nodes 3 --nodes 5] [--seed 1] [--network auto|namespaces|proxy]
                           [--rate 100] [--profile restarts] [--fault "kill one"] [--report FILE] [--keep DIRECTORY]

The time is divided between the cluster sizes with each available kind of network, and the scenarios in `deploys/`.
`--profile deploys`, `tables` or `undeclared` runs only that one. A choice of nodes, network or faults leaves them out.
`--profile sick` runs only the faults in `sick/`. Each of them occurs at least once, however short the time is.
The run ends with a report in Markdown. The exit code is 1 if a problem was found. Ctrl-C stops the run and cleans up.
"""

import argparse
import asyncio
import logging
import random
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from tests.chaos.deploys.run import DeployReport, deploys
from tests.chaos.deploys.tables import tables
from tests.chaos.deploys.undeclared import undeclared_changes
from tests.chaos.namespaces import available, remove_leftovers
from tests.chaos.nemesis import PROFILES
from tests.chaos.report import Report
from tests.chaos.run import chaos
from tests.chaos.sick.cluster import SICKNESSES
from tests.chaos.sick.network import isolate
from tests.chaos.sick.run import sick_nodes
from tests.chaos.sick.syncs import can_delay_syncs

DEFAULT_MINUTES = 10.0

DEPLOYS = "deploys"

SCENARIOS = {"undeclared": undeclared_changes, "tables": tables, DEPLOYS: deploys}

SICK = "sick"

Runs = dict[str, Callable[..., Awaitable[Report | DeployReport]]]


def arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos", description="Run clusters of real processes with faults."
    )
    parser.add_argument("--minutes", type=float, default=DEFAULT_MINUTES, help="total duration (default: %(default)g)")
    parser.add_argument("--nodes", type=int, action="append", choices=(3, 5), help="cluster size; may be repeated")
    parser.add_argument("--seed", type=int, default=None, help="seed of faults and clients (default: random)")
    parser.add_argument(
        "--network", choices=("auto", "namespaces", "proxy"), default="auto", help="default: all available ones"
    )
    parser.add_argument("--rate", type=float, default=100.0, help="calls per second (default: %(default)g)")
    parser.add_argument("--fault", action="append", help="only this kind, named as in the report; may be repeated")
    parser.add_argument("--profile", choices=[*SCENARIOS, *PROFILES, SICK], default=None, help="only this profile")
    parser.add_argument("--report", type=Path, default=None, help="file to write the report to")
    parser.add_argument("--keep", type=Path, default=None, help="directory for the nodes' data if a problem is found")
    chosen = parser.parse_args()
    faults = set(chosen.fault or ())
    if faults & SICKNESSES.keys():
        chosen.profile = SICK
    if chosen.profile == SICK and faults - SICKNESSES.keys():
        parser.error(f"the run with sick nodes has only these faults: {'; '.join(SICKNESSES)}")
    return chosen


def sick_runs(chosen: argparse.Namespace) -> Runs:
    """Return the runs with sick nodes, if they are possible here."""
    if not (available() and can_delay_syncs()):
        print("the run with sick nodes is left out: it needs root, iproute2 and Linux 5.19", flush=True)
        return {}
    run = partial(sick_nodes, rate=chosen.rate, only=chosen.fault or ())
    return {f"{size} nodes, {SICK}": partial(run, nodes=size) for size in chosen.nodes or [3]}


def scenarios(chosen: argparse.Namespace) -> Runs:
    """Return the runs that the options ask for, by title."""
    if chosen.profile in SCENARIOS:
        return {chosen.profile: SCENARIOS[chosen.profile]}
    if chosen.profile == SICK:
        return sick_runs(chosen)
    networks = {"auto": [True, False], "namespaces": [True], "proxy": [False]}[chosen.network]
    if chosen.network == "auto" and not available():
        print("network namespaces are not available (they need root and iproute2): using only the proxy", flush=True)
        networks = [False]
    only = chosen.fault or PROFILES.get(chosen.profile, ())
    runs = {
        f"{size} nodes, {'namespaces' if namespaces else 'proxy'}": partial(
            chaos, nodes=size, namespaces=namespaces, rate=chosen.rate, only=only
        )
        for size in chosen.nodes or [3, 5]
        for namespaces in networks
    }
    return runs if only or chosen.nodes or chosen.network != "auto" else runs | sick_runs(chosen) | SCENARIOS


async def run_all(runs: Runs, chosen: argparse.Namespace) -> list[Report | DeployReport]:
    """Run one cluster after the other, until a problem is found."""
    reports = []
    minutes = chosen.minutes / len(runs)
    first_seed = random.randrange(1 << 32) if chosen.seed is None else chosen.seed
    for seed, (title, run) in enumerate(runs.items(), first_seed):
        print(f"{title}, {minutes:.1f} minutes, seed {seed}", flush=True)
        began = time.monotonic()

        def say(text: str, began: float = began) -> None:
            print(f"  {time.monotonic() - began:6.1f} s  {text}", flush=True)

        reports.append(await run(minutes=minutes, seed=seed, say=say, keep=chosen.keep))
        print(reports[-1].text(), flush=True)
        if not reports[-1].passed:
            break
    return reports


def main() -> int:
    """Run the tests. Returns the exit code."""
    chosen = arguments()
    logging.getLogger("octopii").setLevel(logging.ERROR)  # failed connections are expected here
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C
    runs = scenarios(chosen)
    if not runs:
        return 1
    if available():
        remove_leftovers()
        isolate()
    try:
        reports = asyncio.run(run_all(runs, chosen))
    except KeyboardInterrupt:
        print("stopped, and cleaned up", flush=True)
        return 130
    if chosen.report is not None:
        chosen.report.write_text("\n\n".join(report.text() for report in reports) + "\n")
    return 0 if all(report.passed for report in reports) else 1


if __name__ == "__main__":
    sys.exit(main())
