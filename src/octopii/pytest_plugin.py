"""The pytest fixtures `octopii_cluster` and `simulation`, which are available wherever this package is installed.

    def test_my_program(octopii_cluster):
        cluster = octopii_cluster(MyStateMachine, nodes=3)

    def test_my_state_machine(simulation):
        simulation(MyStateMachine, workload=MyWorkload)

`octopii_cluster` starts real nodes in this process; see `octopii.testing.cluster.LocalCluster`. `simulation` runs a few
seeds. `pytest --octopii-seeds 1000` runs more, and `--octopii-seed 17` runs only this one.

The names without "octopii" give way to those of the project and of other plugins: `simulation`, which is also
`octopii_simulation`, and the options `--sim-seeds` and `--sim-seed`.

Pytest imports this module at every start, in every project. So it loads the rest of the package only when a test uses a
fixture.
"""

import contextlib
import itertools
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, cast

import pytest

from octopii.compat.names import add_old_names

if TYPE_CHECKING:
    from octopii.sim.simulation import RunReport
    from octopii.sim.traffic.workload import Workload
    from octopii.state_machine import StateMachine
    from octopii.testing.cluster import LocalCluster

DEFAULT_SEEDS = 20
"""Default number of seeds per call, which take some seconds."""

_SHORT_OPTIONS = {"--sim-seeds": "octopii_seeds", "--sim-seed": "octopii_seed"}
"""Pytest refuses an option that is added twice, so these are added only once they are known to be free."""

_SHORT_NAMES = {**_SHORT_OPTIONS, "sim_seeds": "octopii_seeds", "sim_seed": "octopii_seed"}
"""The names under which programs of 1.0 find the values in `config.getoption` and `config.option`."""

_TAKEN_NAMES = pytest.StashKey[list[str]]()
"""Those of them that were free."""

_PARSER = pytest.StashKey[pytest.Parser]()

_CLUSTER_AT_IMPORT = pytest.StashKey[str]()
"""OCTOPII_CLUSTER as the test modules saw it. A client that they have created keeps it, whatever a test sets later."""

_OTHER_CLUSTER = "OCTOPII_CLUSTER"
"""Names the section of a test's report that has the variable's value. Reports also arrive under xdist."""


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    """Add the command line options."""
    cast(pytest.Config, pluginmanager.get_plugin("pytestconfig")).stash[_PARSER] = parser
    group = parser.getgroup("octopii", "simulated clusters of octopii")
    group.addoption("--octopii-seeds", type=int, default=None, help="seeds of each simulation; also --sim-seeds")
    group.addoption("--octopii-seed", type=int, default=None, help="run only this seed; also --sim-seed")
    if any(name.endswith("conftest.py") for name, _ in pluginmanager.list_name_plugin()):
        _add_short_options(parser, _SHORT_OPTIONS)  # named in `pytest_plugins`, which is too late for the next hook


def _add_short_options(parser: pytest.Parser, names: Iterable[str]) -> None:
    for name in names:
        parser.getgroup("octopii").addoption(name, dest=_SHORT_OPTIONS[name], type=int, default=None)


@pytest.hookimpl(hookwrapper=True)
def pytest_load_initial_conftests(
    early_config: pytest.Config, parser: pytest.Parser, args: list[str]
) -> Iterator[None]:
    """Add the short options that are on the command line, and that no plugin or conftest.py has added."""
    paths = early_config.known_args_namespace.file_or_dir
    for name, value in itertools.pairwise(args):
        if name in _SHORT_OPTIONS and value in paths and not Path(value).exists():
            paths.remove(value)  # pytest would look for conftest.py there, instead of in `testpaths`
    yield
    if any(word.startswith(tuple(_SHORT_OPTIONS)) for word in args):
        unknown = {word.partition("=")[0] for word in parser.parse_known_and_unknown_args(args)[1]}
        _add_short_options(parser, unknown & _SHORT_OPTIONS.keys())


def pytest_plugin_registered(plugin: object, manager: pytest.PytestPluginManager) -> None:
    """The last plugin with a fixture wins. So if an earlier one has `simulation`, register that once more."""
    if plugin is not sys.modules[__name__]:
        return
    again = ModuleType(f"{__name__}.overrides")
    for name, other in manager.list_name_plugin():
        if isinstance(other, ModuleType) and other is not plugin and not name.endswith("conftest.py"):
            for attribute, value in vars(other).items():
                if type(value) is type(simulation) and getattr(value, "name", attribute) == "simulation":
                    setattr(again, attribute, value)
    manager.register(again)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Offer the values of the options under the short names too."""
    free = {name: config.getoption(own) for name, own in _SHORT_NAMES.items() if not hasattr(config.option, name)}
    vars(config.option).update(free)
    taken = config.stash[_TAKEN_NAMES] = list(free)
    parser = config.stash[_PARSER]
    set_default = parser.processoption

    def give_way(option: Any) -> None:
        """Free a name that a later conftest.py takes, or its option would lose its default. No hook tells of that."""
        if option.dest in taken:
            taken.remove(option.dest)
            delattr(config.option, option.dest)
        set_default(option)

    parser.processoption = give_way  # type: ignore[method-assign]


def pytest_collection_finish(session: pytest.Session) -> None:
    """Remember the cluster that clients of the imported modules use."""
    session.config.stash[_CLUSTER_AT_IMPORT] = os.environ.get("OCTOPII_CLUSTER", "")


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Warn if tests with a cluster of their own may have reached another one. A Python warning could fail them."""
    reports = itertools.chain.from_iterable(terminalreporter.stats.values())
    sections = (section for report in reports for section in getattr(report, "sections", ()))
    for addresses in sorted({text for title, text in sections if _OTHER_CLUSTER in title}):
        terminalreporter.write_line(
            f"warning: tests have used octopii_cluster while OCTOPII_CLUSTER named another cluster, {addresses}. "
            "A client without addresses may have written to that cluster. Unset the variable before you run pytest.",
            yellow=True,
        )


class SimulationRunner:
    """The value of the fixture. Call it with a state machine."""

    def __init__(self, seeds: int | None, seed: int | None) -> None:
        self._seeds = seeds
        self._seed = seed

    def __call__(
        self,
        state_machine: "Callable[[], StateMachine]",
        *,
        workload: "Callable[[], Workload] | None" = None,
        profile: str = "chaos",
        upgrade: "Callable[[], StateMachine] | None" = None,
        seeds: int = DEFAULT_SEEDS,
        seconds: float | None = None,
    ) -> "list[RunReport]":
        """Run seeds from 0 on. Raises `SimulationFailed`, with a report, at the first one that fails.

        `seconds` is the simulated time with faults of each run; by default, the seed decides.
        """
        from octopii.sim.simulation import Simulation

        count = seeds if self._seeds is None else self._seeds
        numbers = range(count) if self._seed is None else [self._seed]
        return [
            Simulation(
                state_machine, workload=workload, seed=seed, profile=profile, upgrade=upgrade, seconds=seconds
            ).run()
            for seed in numbers
        ]


@pytest.fixture
def simulation(request: pytest.FixtureRequest) -> SimulationRunner:
    """Runs a state machine in simulated clusters."""
    return _runner(request.config)


@pytest.fixture
def octopii_simulation(request: pytest.FixtureRequest) -> SimulationRunner:
    """The same as `simulation`, for a project that has another fixture of this name."""
    return _runner(request.config)


def _runner(config: pytest.Config) -> SimulationRunner:
    def value(name: str) -> Any:
        short = config.getoption(name) if name in config.stash[_TAKEN_NAMES] else None  # a conftest.py may have set it
        return config.getoption(_SHORT_NAMES[name]) if short is None else short

    return SimulationRunner(value("sim_seeds"), value("sim_seed"))


@pytest.fixture
def octopii_cluster(tmp_path: Path, request: pytest.FixtureRequest) -> "Iterator[Callable[..., LocalCluster]]":
    """Starts clusters of real nodes: `octopii_cluster(MyStateMachine, nodes=3)`. They end with the test.

    Keys and locks need no state machine. Further arguments are settings of `Config` for all nodes.
    """
    from octopii.testing.cluster import LocalCluster

    if other := request.config.stash.get(_CLUSTER_AT_IMPORT, "") or os.environ.get("OCTOPII_CLUSTER"):
        request.node.add_report_section("setup", _OTHER_CLUSTER, other)
    numbers = itertools.count(1)
    with contextlib.ExitStack() as clusters:

        def start(
            state_machine: "Callable[[], StateMachine] | None" = None, nodes: int = 3, **settings: Any
        ) -> LocalCluster:
            directory = tmp_path / f"cluster-{next(numbers)}"
            return clusters.enter_context(LocalCluster(state_machine, nodes=nodes, directory=directory, **settings))

        yield start


add_old_names(__name__)
