"""`octopii dev` runs a node, a worker and an application, and follows the edits of their code."""

import contextlib
import os
import re
import shlex
import shutil
import signal
import socket
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from octopii import ApplyFailed, BlockingClient, BlockingNode, Config, ConfigError, OctopiiError, sql
from octopii.base.advice import CAUSE_FIELD, DEV_VARIABLE, DevCause
from octopii.cli.dev import session
from octopii.cli.dev.directory import NAME, DevDirectory
from octopii.cli.processes import running_processes
from tests.cli.dev_process import Dev, get, is_reachable
from tests.cli.processes import invoke, octopii, one_line
from tests.manual.documents import blocks
from tests.node.cluster import free_addresses
from tests.support.waiting import wait_long

pytestmark = pytest.mark.integration

(SHOP,) = (text for text in blocks("docs/develop.md", "py") if "class Shop" in text)
(WEB,) = (text for text in blocks("docs/develop.md", "py") if "Flask(__name__)" in text)


def test_the_flask_application_of_the_page_follows_edits(tmp_path):
    """The state outlives new code, a syntax error and a renamed field, and Ctrl-C leaves no process."""
    (web,), source = free_addresses(1), tmp_path / "shop.py"
    (typed,) = (text for text in blocks("docs/develop.md", "sh") if " -- flask " in text)
    source.write_text(SHOP)
    (tmp_path / "web.py").write_text(WEB)
    with contextlib.closing(Dev(tmp_path, *shlex.split(typed)[2:], "--port", web.rpartition(":")[2])) as dev:
        dev.expect("Debugger is active")
        assert get(f"http://{web}/") == "you are visitor 1"
        dev.expect("hello, visitor 1")
        assert "Octopii" in get(f"http://{dev.http}/")
        source.write_text(SHOP + "def broken(:\n")
        dev.expect("SyntaxError")
        dev.expect("save a file to start it again")
        source.write_text(SHOP.replace("visits", "guests"))
        dev.expect("add a migration")
        source.write_text(SHOP.replace("+= 1", "+= 5").replace("hello", "howdy"))
        dev.expect("listens on")
        ran = octopii(
            "call", "--timeout", 30, "shop:Shop.visit", cwd=tmp_path, environment={"OCTOPII_CLUSTER": dev.bind}
        )
        assert ran.stdout == b"6\n", ran.stderr
        wait_long(lambda: is_reachable(f"http://{web}/"), "Flask has reloaded")
        dev.expect("howdy, visitor")
        assert dev.press_ctrl_c() == 128 + signal.SIGINT
        assert not is_reachable(f"http://{dev.http}/livez")
        wait_long(lambda: not running_processes({dev.process.pid}), "the application has ended")


PRICES = """
from octopii import CommandError, TypedStateMachine, command

class Shop(TypedStateMachine, transactional=True):
    visits: int = 0

    @command
    def visit(self) -> int:
        self.visits += 1
        return self.visits

    @command
    def load(self) -> None:
        pass
"""

BLOG = """\
from octopii import sql

class Blog(sql.SqliteStateMachine):
    sql_functions = [
        sql.Function("slug", lambda text: text.lowr(), arguments=1),
        sql.Function("price", lambda: open('prices.json'), arguments=0),
    ]
"""


def call(dev, directory, method, timeout=60):
    return octopii("call", f"shop:{method}", "--cluster", dev.bind, "--timeout", timeout, cwd=directory)


@pytest.mark.parametrize("body", ["open('prices.json')", "while True: pass"])
def test_after_the_correction_of_a_command_it_continues_with_the_data(body, tmp_path):
    """The halt is printed once, and names no option of `serve`. A call that is made during the restarts waits."""
    source = tmp_path / "shop.py"
    source.write_text(PRICES.replace("pass", body))
    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Shop", has_terminal=True)) as dev:
        assert call(dev, tmp_path, "Shop.visit").stdout == b"1\n"
        refused = call(dev, tmp_path, "Shop.load", timeout=2)
        dev.expect("correct the code and save it")
        source.write_text(PRICES)
        dev.expect("listens on")
        assert call(dev, tmp_path, "Shop.visit").stdout == b"2\n"
        dev.expect("continues with the data")
    output = (tmp_path / "output").read_text()
    assert output.count("correct the code") == 1, output
    assert not re.search("--skip|accept.(the )?replay|--reset", output + refused.stderr.decode()), output


def test_a_mistake_in_the_correction_loses_no_data(tmp_path):
    """The replay must not be accepted while a command fails that had succeeded. The one that halted may be removed."""
    source = tmp_path / "shop.py"
    source.write_text(PRICES.replace("pass", "open('prices.json')"))
    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Shop", has_terminal=True)) as dev:
        assert call(dev, tmp_path, "Shop.visit").stdout == b"1\n"
        call(dev, tmp_path, "Shop.load", timeout=2)
        dev.expect("correct the code and save it")
        source.write_text(PRICES.replace("+= 1", "+= STEP"))
        dev.expect("'visit' had succeeded")
        dev.expect("NameError")
        source.write_text(PRICES.replace("def load", "def import_prices"))
        dev.expect("continues with the data")
        assert call(dev, tmp_path, "Shop.visit").stdout == b"2\n"


def test_only_a_command_that_had_succeeded_stops_its_replay(tmp_path, monkeypatch):
    """A call that has failed before may fail again. One that is now rejected must not be dropped."""
    monkeypatch.setenv(DEV_VARIABLE, "1")
    source = PRICES.replace("load(self)", "load(self, path: str)").replace("pass", "self.visits += 1 // len(path)")
    source += "\n    @command\n    def halt(self) -> None:\n        open('/nonexistent')\n"
    with BlockingNode(dev_config(tmp_path), (shop := load(source))()) as node:
        with pytest.raises(ApplyFailed):
            node.call(shop.load, "")
        node.call(shop.load, "a")
        with pytest.raises(OctopiiError):
            node.call(shop.halt)
    source = source.replace("open('/nonexistent')", "pass")
    config, changed = (
        dev_config(tmp_path, accept_replay=True),
        load(source.replace("self.visits += 1 //", "raise CommandError('no') #")),
    )
    with (
        pytest.raises(OctopiiError, match=r"'load' had succeeded.*CommandError: no"),
        BlockingNode(config, changed()) as node,
    ):
        node.call(changed.visit)
    with BlockingNode(config, (shop := load(source))()) as node:
        assert node.call(shop.visit) == 2


def test_a_call_is_given_up_as_the_message_says(tmp_path, monkeypatch):
    """The other calls keep their effect. The editor saves the file with other line ends, and without the last one."""
    monkeypatch.setenv(DEV_VARIABLE, "1")
    source = PRICES.replace("pass", "self.visits += 10")
    source += "\n    @command\n    def halt(self) -> None:\n        open('/nonexistent')\n"
    with BlockingNode(dev_config(tmp_path), (shop := load(source))()) as node:
        node.call(shop.visit)
        node.call(shop.load)
        with pytest.raises(OctopiiError):
            node.call(shop.halt)
    changed = load(source.replace("open('/nonexistent')", "pass").replace("self.visits += 10", "raise KeyError"))
    config = dev_config(tmp_path, accept_replay=True)
    with pytest.raises(OctopiiError, match="give up") as raised, BlockingNode(config, changed()) as node:
        node.call(changed.visit)
    line, name = re.search(r"delete the line '(.+)' from (\S+) and", str(raised.value)).groups()
    Path(name).write_text("\r\n".join(each for each in Path(name).read_text().splitlines() if each != line))
    with BlockingNode(config, changed()) as node:
        assert node.call(changed.visit) == 2


def test_a_command_that_first_succeeds_in_a_replay_is_protected_too(tmp_path, monkeypatch):
    """The user creates the missing file instead of changing the code. The message names the line of a later typo."""
    monkeypatch.setenv(DEV_VARIABLE, "1")
    source = PRICES.replace("pass", f"self.visits += len(__import__('os').listdir({str(tmp_path / 'prices')!r}))")
    source += "\n    @command\n    def halt(self) -> None:\n        open('/nonexistent')\n"
    with BlockingNode(dev_config(tmp_path), (shop := load(source))()) as node, pytest.raises(OctopiiError):
        node.call(shop.load)
    (tmp_path / "prices").mkdir()
    with BlockingNode(dev_config(tmp_path), shop()) as node, pytest.raises(OctopiiError, match="nonexistent"):
        node.call(shop.halt)
    changed = load(source.replace("len(", "lne("))
    node = BlockingNode(dev_config(tmp_path, accept_replay=True), changed())
    with pytest.raises(OctopiiError, match=r"'load' had succeeded.*NameError.*<string>:14"), node:
        node.call(changed.visit)


def test_a_success_in_a_replay_that_halts_does_not_count(tmp_path, monkeypatch):
    """A typo lets a rejected call succeed, and a later one fail. The correct code has to reject the first again."""
    monkeypatch.setenv(DEV_VARIABLE, "1")
    source = PRICES.replace("load(self)", "load(self, count: int)").replace("pass", "self.visits += 1 // count")
    source += "\n    @command\n    def halt(self) -> None:\n        open('/nonexistent')\n"
    with BlockingNode(dev_config(tmp_path), (shop := load(source))()) as node:
        with pytest.raises(ApplyFailed):
            node.call(shop.load, 0)
        node.call(shop.load, 1)
        with pytest.raises(OctopiiError):
            node.call(shop.halt)
    source, config = source.replace("open('/nonexistent')", "pass"), dev_config(tmp_path, accept_replay=True)
    changed = load(source.replace("// count", "// (1 - count)"))
    with pytest.raises(OctopiiError, match="'load' had succeeded"), BlockingNode(config, changed()) as node:
        node.call(changed.visit)
    with BlockingNode(config, (shop := load(source))()) as node:
        assert node.call(shop.visit) == 2


def test_an_intended_change_of_a_result_is_accepted_as_the_message_says(tmp_path):
    """The correction also repairs a function that had made a statement fail."""
    source = tmp_path / "blog.py"
    source.write_text(BLOG)
    with contextlib.closing(Dev(tmp_path, "--state-machine=blog:Blog", has_terminal=True)) as dev:
        with BlockingClient(dev.bind) as client, contextlib.closing(sql.connect(client, autocommit=True)) as db:
            db.execute("CREATE TABLE post (address)")
            with pytest.raises(sql.Error):
                db.execute("INSERT INTO post VALUES (slug('A'))")
        octopii("sql", "INSERT INTO post VALUES (price())", "--cluster", dev.bind, "--timeout", 2)
        dev.expect("correct the code")
        source.write_text(code := BLOG.replace("lowr", "lower").replace("open('prices.json')", "1"))
        dev.expect("another result")
        (tmp_path / re.search(r"delete (\S+) and save", (tmp_path / "output").read_text())[1]).unlink()
        source.write_text(code)
        dev.expect("continues with the data")
        with BlockingClient(dev.bind) as client, contextlib.closing(sql.connect(client, autocommit=True)) as db:
            assert db.execute("SELECT * FROM post").fetchall() == [("a",), (1,)]


def test_a_statement_that_fails_in_the_replay_stops_it(tmp_path, monkeypatch):
    """SQL reports its errors as results."""
    monkeypatch.setenv(DEV_VARIABLE, "1")

    def blog(slug):
        return type("Blog", (sql.SqliteStateMachine,), {"sql_functions": [sql.Function("slug", slug, arguments=1)]})

    config = dev_config(tmp_path, accept_replay=True)
    with BlockingNode(dev_config(tmp_path), blog(lambda text: text.lower())()) as node:
        with contextlib.closing(sql.connect(node, autocommit=True)) as db:
            db.execute("CREATE TABLE post (address)")
            db.execute("INSERT INTO post VALUES (slug('A'))")
        shutil.copytree(config.data_dir, tmp_path / "killed")
    config = replace(config, data_dir=str(tmp_path / "killed"))
    with (
        pytest.raises(OctopiiError, match="another result"),
        BlockingNode(config, blog(lambda text: text.lowr())()) as node,
    ):
        node.kv.put("key", b"")
    with BlockingNode(config, blog(lambda text: text.lower())()) as node:
        with contextlib.closing(sql.connect(node, autocommit=True)) as db:
            assert db.execute("SELECT * FROM post").fetchall() == [("a",)]


def test_a_renamed_class_keeps_the_data_with_the_option_that_the_message_names(tmp_path):
    """No migration would help."""
    with BlockingNode(dev_config(tmp_path), load(PRICES)()) as node:
        node.kv.put("key", b"value")
    (tmp_path / "shop.py").write_text(PRICES.replace("Shop", "Store"))
    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Store")) as dev:
        assert dev.process.wait(60) == 2
    output = (tmp_path / "output").read_text()
    assert "migration" not in output
    assert "its data is unchanged: follow the advice above" in output
    option = re.search(r"start with (--\S+ \w+)", output)[1].split()
    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Store", *option)) as dev:
        with BlockingClient(dev.bind, timeout=60.0) as client:
            assert client.kv.get_prefix("key")


def test_without_a_terminal_a_halt_at_the_start_ends_it(tmp_path):
    """The command in the log has not been corrected, so the application would never start."""
    (tmp_path / "shop.py").write_text(source := PRICES.replace("pass", "open('prices.json')"))
    with BlockingNode(dev_config(tmp_path), (shop := load(source))()) as node, pytest.raises(OctopiiError):
        node.call(shop.load)
    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Shop")) as dev:
        assert dev.process.wait(60) == 2
    assert (tmp_path / "output").read_text().count("FileNotFoundError") == 1


def test_output_that_looks_like_a_halt_does_not_end_it(tmp_path):
    """The user's code shares standard error with the node."""
    printing = "import sys, time\nprint('the import has stopped applying at entry 7', file=sys.stderr)\ntime.sleep(0.5)"
    (tmp_path / "shop.py").write_text(printing + PRICES)
    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Shop", "--", "true")) as dev:
        assert dev.process.wait(60) == 0


def test_a_blocked_node_is_killed_for_a_restart(tmp_path):
    """An orderly stop would wait for the command."""
    source = tmp_path / "shop.py"
    body = "import time; time.sleep(12); open('late', 'w')"
    source.write_text(PRICES.replace("pass", body))
    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Shop", has_terminal=True)) as dev:
        assert call(dev, tmp_path, "Shop.visit").stdout == b"1\n"
        call(dev, tmp_path, "Shop.load", timeout=1)
        dev.expect("correct the code and save it")
        source.write_text(PRICES)
        dev.expect("listens on")
    assert not (tmp_path / "late").exists()


def dev_config(directory, **settings):
    with contextlib.chdir(directory), contextlib.closing(DevDirectory()) as made:
        return Config(bind_addr="127.0.0.1:0", data_dir=str(made.data), is_initial_leader=True, **settings)


def load(source):
    names = {"__name__": __name__}
    exec(source, names)
    return names["Shop"]


def test_its_node_never_returns_to_an_older_snapshot(tmp_path, monkeypatch):
    """An edit may come just before the start that accepts the replay. A missing migration is still reported then."""
    monkeypatch.setenv(DEV_VARIABLE, "1")
    shop = load(PRICES)
    with BlockingNode(dev_config(tmp_path), shop()) as node:
        node.call(shop.visit)
    node = BlockingNode(dev_config(tmp_path, accept_replay=True), load(PRICES.replace("visits", "guests"))())
    with pytest.raises(ConfigError, match="@migrates"), node:
        pass


ORDERS = """
from enum import StrEnum
from octopii import Replicated, migrates, query

Status = StrEnum("Status", ["OPEN", "PAID"])

class Shop(Replicated):
    orders: list[Status] = list(Status)

    @query
    def count(self) -> int:
        return len(self.orders)
"""
KEEP_PAID = """
    snapshot_version = 2

    @migrates(from_version=1, {})
    def keep_paid(self, state):
        return dict(orders=[each for each in state["orders"] if each is Status.PAID])
"""


def test_a_migration_of_an_enum_waits_for_its_choice(tmp_path):
    source = tmp_path / "shop.py"
    source.write_text(ORDERS)
    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Shop", has_terminal=True)) as dev:
        assert call(dev, tmp_path, "Shop.count").stdout == b"2\n"
        source.write_text(ORDERS + KEEP_PAID.format(""))
        dev.expect("add enums=[Status] to its @migrates")
        dev.expect("the code does not fit the stored data")
        source.write_text(ORDERS + KEEP_PAID.format("enums=[Status]"))
        assert call(dev, tmp_path, "Shop.count").stdout == b"1\n"


FROM_FILES = """
from pathlib import Path

from octopii import sql

class Shop(sql.ReplicatedWithTables):
    schema = [path.read_text(encoding="utf-8") for path in sorted(Path("scripts").glob("*.sql"))]
"""


def test_a_new_script_runs_once_it_has_a_statement(tmp_path):
    """If the file ran while it is still empty, it could not be edited any more."""
    (tmp_path / "shop.py").write_text(FROM_FILES)
    scripts = tmp_path / "scripts"
    scripts.mkdir()
    (scripts / "1.sql").write_text("CREATE TABLE item (name); INSERT INTO item VALUES ('tea');")

    def rows():
        with contextlib.closing(sql.connect(dev.bind, autocommit=True, timeout=60)) as db:
            return db.execute("SELECT * FROM item").fetchall()

    with contextlib.closing(Dev(tmp_path, "--state-machine=shop:Shop", has_terminal=True)) as dev:
        dev.expect("listens on")
        assert rows() == [("tea",)]
        (scripts / "2.sql").write_text("-- Add a script here\n\n")
        dev.expect("2.sql has no statement yet")
        (scripts / "2.sql").write_text("ALTER TABLE item ADD price DEFAULT 5")
        dev.expect("2.sql has changed; restarting")
        dev.expect("listens on")
        assert rows() == [("tea", 5)]


def test_a_slow_start_is_not_blamed_on_the_code(tmp_path, monkeypatch, capsys):
    """The host may be busy, and the data is as it should be."""
    monkeypatch.setattr(session, "Service", lambda *_: Mock(has_ended=False))
    monkeypatch.setattr(session, "SLOW_START_SECONDS", -1.0)
    notices = Mock(**{"recv.side_effect": BlockingIOError})
    directory = Mock(data=tmp_path / "node")
    slow = session.Session(node=[], worker=[], application=[], environment={}, directory=directory, notices=notices)
    slow.restart()
    slow.check()
    assert capsys.readouterr().err == "octopii dev: the node does not serve yet: it has not started\n"


@pytest.mark.parametrize("was_ready", [False, True])
def test_a_halt_is_a_failed_start_only_before_the_node_is_ready(was_ready, tmp_path, monkeypatch):
    """After a later halt, `octopii dev` waits for the correction even without a terminal."""
    monkeypatch.setattr(session, "Service", lambda *_: Mock(has_ended=False))
    notices = Mock(**{"recv.side_effect": BlockingIOError})
    directory = Mock(data=tmp_path / "node")
    halted = session.Session(node=[], worker=[], application=[], environment={}, directory=directory, notices=notices)
    halted.restart()
    for notice in ("READY=1" if was_ready else "WATCHDOG=1", f"{CAUSE_FIELD}={DevCause.HALTED}"):
        notices.recv.side_effect = [notice.encode(), BlockingIOError]
        halted.check()
    assert halted.has_failed is not was_ready


def test_the_data_stays_until_a_reset_and_the_exit_code_is_that_of_the_application(tmp_path):
    """The reset leaves other files alone."""
    count = "import octopii; kv = octopii.BlockingClient().kv\n"
    count += "n = len(kv.get_prefix('')); kv.put(f'{n}', ''); exit(40 + n)"
    codes = []
    for options in ([], [], ["--reset"]):
        with contextlib.closing(Dev(tmp_path, *options, "--", sys.executable, "-c", count)) as dev:
            codes.append(dev.process.wait(60))
        if len(codes) == 1:
            (tmp_path / NAME / "notes").touch()
    assert codes == [40, 41, 40]
    assert (tmp_path / NAME / "notes").exists()


@pytest.mark.parametrize("option", ["--state-machine=missing:Shop", "--worker=missing"])
def test_without_a_terminal_a_failed_start_ends_it(option, tmp_path):
    """Otherwise a job in CI would wait for ever."""
    with contextlib.closing(Dev(tmp_path, option, "--", "sleep", "100")) as dev:
        assert dev.process.wait(60) == 2
        dev.expect("cannot import the module missing")


def test_sigterm_ends_the_children_of_the_application_and_a_deleted_directory_is_made_again(tmp_path):
    """The exit code tells that the command was cut off."""
    with contextlib.closing(Dev(tmp_path, "--", "sh", "-c", "sleep 100 & echo started; wait")) as dev:
        dev.expect("started")
        (tmp_path / "shop.py").touch()
        dev.expect("listens on")
        (tmp_path / NAME).rename(tmp_path / "deleted")
        (tmp_path / "shop.py").write_text("\n")
        dev.expect("listens on")
        dev.process.terminate()
        assert dev.process.wait(60) == 128 + signal.SIGTERM
        assert not running_processes({dev.process.pid})
    assert (tmp_path / NAME / ".gitignore").exists()


@pytest.mark.parametrize("wrapper", [(), ("timeout", "100")])
def test_ctrl_c_ends_the_children_of_the_application(wrapper, tmp_path):
    """A shell leaves its background jobs behind, and `timeout` makes a process group of its own."""
    script = "sh -c 'echo $$ > pid; sleep 2; echo started; exec sleep 100' & wait"
    with contextlib.closing(Dev(tmp_path, "--", *wrapper, "sh", "-c", script)) as dev:
        dev.expect("started")
        group = os.getpgid(int((tmp_path / "pid").read_text()))
        dev.press_ctrl_c()
        assert not running_processes({group})


def test_a_sigterm_for_all_processes_reaches_the_application_once(tmp_path):
    """A second one would cut off its cleanup."""
    script = "trap 'trap - TERM; sleep 0.7; echo cleaned; exit' TERM; echo started; sleep 100 & wait"
    with contextlib.closing(Dev(tmp_path, "--", "sh", "-c", script)) as dev:
        dev.expect("started")
        os.killpg(dev.process.pid, signal.SIGTERM)
        dev.process.wait(60)
    assert "cleaned" in (tmp_path / "output").read_text()


def test_the_node_does_not_outlive_a_killed_command(tmp_path):
    """An editor's stop button sends SIGKILL. The node stops cleanly, so that other code can follow."""
    with contextlib.closing(Dev(tmp_path)) as dev, BlockingClient(dev.bind, timeout=60.0) as client:
        client.kv.put("key", b"value")
    wait_long(lambda: list((tmp_path / NAME / "node").glob("snapshot-*")), "there is a snapshot")


def test_a_directory_that_is_not_its_own_is_left_alone(tmp_path):
    """Not even `--reset` touches it."""
    (tmp_path / NAME / "node").mkdir(parents=True)
    assert "was not made by octopii dev" in one_line(invoke("dev", "--reset", cwd=tmp_path))
    assert os.listdir(tmp_path / NAME) == ["node"]


def test_node_and_page_never_get_the_same_port(tmp_path, monkeypatch):
    """The first port is still held while the second is chosen."""
    monkeypatch.chdir(tmp_path)
    (address,) = free_addresses(1)
    assert "another --http" in one_line(invoke("dev", "--bind", address, "--http", address))


def test_what_prevents_a_start_is_named_before_any_data_is_deleted(tmp_path, monkeypatch):
    """That may be another run, an address in use, or a program that does not exist."""
    monkeypatch.chdir(tmp_path)
    with contextlib.closing(DevDirectory()) as directory:
        directory.data.mkdir()
        assert "already running" in one_line(invoke("dev", "--reset"))
    with socket.create_server(("127.0.0.1", 0)) as used:
        assert "another --bind" in one_line(invoke("dev", "--reset", "--bind", f"127.0.0.1:{used.getsockname()[1]}"))
    assert "no such program" in one_line(invoke("dev", "--reset", "--", "flask run"))
    assert directory.data.exists()
