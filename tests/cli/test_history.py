"""`state`, `history` and `snapshot export --until` find a mistake, and the state before it."""

import shutil
import subprocess

import pytest

from octopii import BlockingNode, BlockingWorker, LogInUse, task
from octopii.cli.offline import open_history
from octopii.program import description
from tests.cli import shop
from tests.cli.processes import invoke, one_line
from tests.cli.shop import MACHINE, NAMES, Shop, config_for, history, state
from tests.support.processes import OCTOPII
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=[0, 10_000])
def directory(request, tmp_path_factory):
    """A node that took a snapshot, trimmed its log or not, and was then restarted for each order."""
    path = tmp_path_factory.mktemp("node")
    config = config_for(path, log_keep_entries=request.param)
    with BlockingNode(config, Shop()) as node:
        assert state("--cluster", node.address) == {}
    for name in NAMES:
        with BlockingNode(config, Shop()) as node:
            node.call(Shop.order, name)
    return path


def test_the_state_before_a_mistake_outlives_restarts(directory, tmp_path):
    """Each order is listed with its control characters escaped, and a backup can end before it."""
    listed = history(directory)
    assert [(one["name"], one["arguments"]) for one in listed] == [("order", [name]) for name in NAMES]
    assert b"['\\x1b[2J']" in invoke("history", directory).stdout
    ran = invoke("snapshot", "export", directory, tmp_path / "b", *MACHINE, "--until", listed[-1]["index"] - 1)
    assert ran.returncode == 0, ran.stderr
    assert state(tmp_path / "b") == {name: [{"price": 3}] for name in NAMES[:2]}


def test_changed_code_gives_another_history_only_on_request(directory, tmp_path, monkeypatch):
    """The newest state is the acknowledged one, and an earlier one needs the flag."""
    monkeypatch.setattr(shop, "PRICE", 4)
    assert state(directory) == {name: [{"price": 3}] for name in NAMES}
    export = ("snapshot", "export", directory, tmp_path / "b", *MACHINE, "--until", history(directory)[0]["index"])
    assert "--accept-replay" in one_line(invoke(*export))
    invoke(*export, "--accept-replay")
    assert state(tmp_path / "b") == {"tea": [{"price": 4}]}


@pytest.mark.parametrize(("until", "text"), [(0, "goes back to entry"), (9999, "ends at entry")])
def test_an_entry_outside_of_the_history_is_refused(directory, tmp_path, until, text):
    """The error says how far the node can go, and no file is left."""
    assert text in one_line(invoke("snapshot", "export", directory, tmp_path / "b", *MACHINE, "--until", until))
    assert not list(tmp_path.iterdir())


def test_a_wrong_class_is_refused(directory, tmp_path):
    """The error names the right one."""
    assert "Shop" in one_line(invoke("snapshot", "export", directory, tmp_path / "b", "--until", 5))
    assert "Shop" in one_line(invoke("state", directory, "--state-machine", "examples.inventory:Inventory"))


@pytest.fixture(scope="module")
def crashed(tmp_path_factory):
    """The directory of a node after an order, a put and `clear`, as a crash leaves it; and as a stop does."""
    return crash_and_stop(tmp_path_factory)


def crash_and_stop(tmp_path_factory, **settings):
    path, copy = tmp_path_factory.mktemp("node"), tmp_path_factory.mktemp("copy")
    with BlockingNode(config_for(path, **settings), Shop()) as node:
        node.call(Shop.order.options(idempotency_key="order-1"), "tea")
        node.kv.put("key", b"\xff")
        node.call(Shop.clear)
        assert (len(history(path)), state(path)) == (3, {})  # a running node is only read
        shutil.copytree(path, copy, dirs_exist_ok=True, ignore=shutil.ignore_patterns("reserve"))
    return copy, path


def test_the_history_of_a_crashed_node_has_the_changes_of_keys(crashed):
    """They are among the commands of the state machine."""
    listed = history(crashed[0])
    assert [one["name"] for one in listed] == ["order", "octopii.Write", "clear"]
    assert listed[1]["arguments"] == [{"key": "key", "value": "/w==", "lease": 0, "ttl": 0.0}]


@task(cron="0 2 1 1 *")
def sweep() -> None:
    """Has a schedule, for which a worker sends a tick."""


def test_the_text_leaves_out_what_workers_and_locks_send(tmp_path):
    """The end of a lease with a user's key stays, because it deletes the key. JSON has every command, as in 1.1."""
    with BlockingNode(config_for(tmp_path), Shop()) as node:
        with BlockingWorker(node, sweep):
            node.enqueue(sweep).result(30)
            wait_until(lambda: node.jobs.status().schedules[0].next_run)
        with node.lock("shop"):
            node.call(Shop.clear)
        with node.lease(60) as lease:
            node.kv.put("open", "yes", lease=lease)
    ran, everything = invoke("history", tmp_path), [one["name"] for one in history(tmp_path)]
    names = [line.split()[2] for line in ran.stdout.decode().splitlines()]
    assert names == ["octopii.Enqueue", "clear", "octopii.Write", "octopii.EndLeases"]
    assert {"octopii.AddWorker", "octopii.Claim", "octopii.Tick"} < set(everything)
    assert f"left out {len(everything) - len(names)} internal commands" in ran.stderr.decode()


@task
def greet(name: str) -> None:
    """Has an argument, by which someone may look for its job."""


def test_the_text_shows_the_arguments_of_jobs(tmp_path):
    """JSON keeps them encoded, as in 1.1."""
    with BlockingNode(config_for(tmp_path), Shop()) as node:
        node.enqueue(greet, "ann")
        node.enqueue_many(greet, [("bob",), ("cy",)])
    one, many = invoke("history", tmp_path).stdout.decode().splitlines()
    assert "{'name': 'ann'}" in one
    assert "[{'name': 'bob'}, {'name': 'cy'}]" in many
    assert history(tmp_path)[0]["arguments"][2] == "gaRuYW1lo2Fubg=="


def test_other_code_does_not_silently_apply_the_log(tmp_path_factory, tmp_path, monkeypatch):
    """Without a later snapshot it is refused. With one that has the same state, there is a warning."""
    crashed = crash_and_stop(tmp_path_factory, rolling_deploys=False)  # a log that names its program allows no other
    until = ("--until", history(crashed[0])[0]["index"])
    assert invoke("state", crashed[0], *MACHINE).returncode == 0
    assert b"warning" not in invoke("snapshot", "export", crashed[1], tmp_path / "a", *MACHINE, *until).stderr
    monkeypatch.setattr(description, "code_hash", lambda _: "edited")
    export = ("snapshot", "export", crashed[0], tmp_path / "b", *MACHINE)
    for words in (export, (*export, *until), ("state", crashed[0], *MACHINE)):
        assert "but this is code edited" in one_line(invoke(*words))
    assert state(crashed[0], "--accept-replay") == state(crashed[1]) == {}
    ran = invoke("snapshot", "export", crashed[1], tmp_path / "b", *MACHINE, *until)
    assert (ran.returncode, b"but may differ before it" in ran.stderr) == (0, True), ran.stderr


def test_a_running_node_that_trims_is_not_called_corrupt(tmp_path):
    """The error says to try again."""
    with BlockingNode(config_for(tmp_path, log_keep_entries=0), Shop()) as node:
        node.force_snapshot()
        node.call(Shop.clear)
        with pytest.raises(LogInUse, match="try again"), open_history(tmp_path) as retained:
            list(node.force_snapshot() and retained.commands())


def test_a_reader_may_close_the_pipe(crashed):
    """That is what `head` does."""
    with subprocess.Popen([OCTOPII, "history", crashed[0]], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 0)


def test_the_directory_of_octopii_dev_stands_for_its_node(directory, tmp_path):
    """Its data is one level further down."""
    shutil.copytree(directory, tmp_path / ".octopii-dev" / "node")
    (tmp_path / ".octopii-dev" / "made-by-octopii-dev").touch()
    assert history(tmp_path / ".octopii-dev") == history(directory)
