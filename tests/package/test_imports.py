"""What importing a part of the package loads: each test uses a fresh interpreter."""

import subprocess
import sys
from importlib.util import find_spec

import pytest


def loaded_by(code: str) -> set[str]:
    """The modules of the package that an interpreter has loaded after running `code`."""
    report = "import sys; print(*(each.__name__ for name, each in sys.modules.items() if name[:7] == 'octopii'))"
    ran = subprocess.run([sys.executable, "-c", f"{code}\n{report}"], capture_output=True, text=True, check=True)
    return set(ran.stdout.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "unwanted"),
    [
        ("import octopii.walrus", {"octopii.client", "octopii.node", "octopii.raft"}),
        ("import octopii.pytest_plugin", {"octopii.sim", "octopii.client"}),
        ("import octopii.cli.cluster", {"octopii.node", "octopii.raft", "octopii.sim", "octopii.walrus"}),
    ],
)
def test_a_part_loads_no_other_part(code: str, unwanted: set[str]) -> None:
    """`octopii query` starts without a node, the log without Raft, and pytest without the simulator."""
    assert not loaded_by(code) & unwanted


NOT_FOR_CLIENTS = """
    backup cli config django http machines migration node otel program raft replica sim sql testing walrus worker
    jobs.payloads jobs.table jobs.ticks store.store
    typed.calls typed.encoding typed.evolution typed.fields typed.json typed.machine typed.tracking typed.version1
"""


@pytest.mark.slow
def test_a_client_loads_nothing_of_nodes_or_workers() -> None:
    """Nor does it load the codecs of typed values, before the program declares a task or a typed method."""
    unwanted = {f"octopii.{name}" for name in NOT_FOR_CLIENTS.split()}
    assert all(map(find_spec, unwanted))
    assert loaded_by("from octopii import BlockingClient, Client; Client('127.0.0.1:5001').jobs") & unwanted == set()


FIRST_USE_ON_THREADS = """
import sys, threading, octopii
from concurrent.futures import ThreadPoolExecutor

names = "BlockingClient BlockingJob BlockingLease BlockingLock BlockingMirror ClientLimits Fence command".split()
together = threading.Barrier(len(names))
sys.setswitchinterval(1e-5)

def use(name):
    together.wait()
    return getattr(octopii, name)

with ThreadPoolExecutor(len(names)) as pool:
    list(pool.map(use, names))
"""


@pytest.mark.slow
def test_threads_can_use_their_first_names_at_the_same_time() -> None:
    """Python would find a deadlock between the import of a package and that of one of its modules."""
    assert "octopii.client.api.mirror" in loaded_by(FIRST_USE_ON_THREADS)


FORK_DURING_A_FIRST_USE = """
import os, signal, sys, threading, octopii

has_begun, has_forked = threading.Event(), threading.Event()

class SlowFinder:
    def find_spec(self, name, *_):
        if name == "octopii.version":
            from importlib.util import spec_from_loader
            return spec_from_loader(name, self)

    def create_module(self, spec): ...

    def exec_module(self, module):
        module.__version__ = has_begun.set() or has_forked.wait()

sys.meta_path.insert(0, SlowFinder())
thread = threading.Thread(target=lambda: octopii.__version__)
thread.start()
has_begun.wait()
if not os.fork():
    signal.alarm(20)
    octopii.SyncEach
    os._exit(0)
has_forked.set()
assert os.wait()[1] == 0
"""


def test_a_forked_process_does_not_wait_for_an_import_of_its_parent() -> None:
    """The thread that imports does not exist in the child, which needs an unrelated name."""
    assert "octopii.version" in loaded_by(FORK_DURING_A_FIRST_USE)


USE_AFTER_THE_MAIN_THREAD = """
import threading
from octopii import BlockingClient

def use():
    threading.main_thread().join()
    with BlockingClient({address!r}) as client:
        client.kv.put("late", "yes")

threading.Thread(target=use).start()
"""


@pytest.mark.integration
def test_a_thread_that_outlives_the_main_one_can_use_an_imported_client(octopii_cluster) -> None:
    """By then, Python refuses to load or use an executor."""
    cluster = octopii_cluster(nodes=1)
    loaded_by(USE_AFTER_THE_MAIN_THREAD.format(address=cluster.addresses[1]))
    assert cluster.client.kv.get("late").value == b"yes"


@pytest.mark.slow
def test_only_tracing_imports_opentelemetry() -> None:
    """Clients, workers, SQL and HTTP work without the extra."""
    blocked = "import sys; sys.modules['opentelemetry'] = None"
    assert "octopii.base.tracing" in loaded_by(f"{blocked}; from octopii import Client, Worker, http, sql")


@pytest.mark.slow
def test_the_command_line_hides_its_modules_from_the_garbage_collector() -> None:
    """Scanning them slows every start and exit. What a command creates later is collected as usual."""
    code = """
import contextlib, gc, sys
from octopii.cli import main
sys.argv = ["octopii", "kv", "--help"]
with contextlib.suppress(SystemExit):
    main()
assert gc.isenabled() and not any(each is vars(sys.modules["octopii.cli.kv"]) for each in gc.get_objects())
"""
    assert "octopii.cli.kv" in loaded_by(code)


@pytest.mark.slow
def test_the_help_lists_the_subcommands_without_loading_them() -> None:
    """Together they need most of the package."""
    code = "from octopii.cli.app import app; app(['--help'], standalone_mode=False)"
    assert not loaded_by(code) & {"octopii.cli.serve", "octopii.cli.kv", "octopii.client", "octopii.node"}


def test_the_plugin_is_the_installed_one() -> None:
    """Pytest starts with the module that the test above measures."""
    from importlib.metadata import entry_points

    (plugin,) = entry_points(group="pytest11", name="octopii")
    assert plugin.value == "octopii.pytest_plugin"
