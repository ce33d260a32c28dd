"""Typed classes take over from release 1.8 after the upgrade steps. No test names the program or accepts a replay.

A class with `transactional=False` does so whether or not it had the keyword there.
"""

import contextlib
import json
import os
import shutil
import signal
from unittest import mock

import pytest
from msgspec.msgpack import decode, encode

from octopii import ApplyFailed, BlockingClient, CommandError
from octopii.version import CLUSTER_VERSION
from tests.cli.processes import invoke, octopii, one_line
from tests.support.mixed_releases import releases, start, statuses
from tests.support.processes import TIMEOUT_SECONDS, Servers
from tests.support.waiting import wait_until

__all__ = ["releases"]  # a fixture

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

EDITED = """
from octopii import CommandError, TypedStateMachine, command, query

class Logins(TypedStateMachine, transactional=False):
    failures: int = 0

    @command
    def log_in(self) -> None:
        self.failures += 1
        raise CommandError("wrong password")

    @query
    def count(self) -> int:
        return self.failures
"""
UNEDITED = EDITED.replace(", transactional=False", "")
MACHINE = ("--state-machine", "logins:Logins")
FAILURES = 3
"""Failed logins that release 1.8 has counted."""


@pytest.fixture(scope="module")
def select(tmp_path_factory, releases):
    """Return a function that gives the environment with a source of the class, and with release 1.8 or the present."""

    def select(source, *, is_old=False):
        directory = tmp_path_factory.mktemp("program")
        (directory / "logins.py").write_text(source)
        paths = [str(directory), releases["1.8"]["PYTHONPATH"]] if is_old else [str(directory)]
        return {"PYTHONPATH": os.pathsep.join(paths)}

    return select


@pytest.fixture(scope="module", params=[UNEDITED, EDITED], ids=["without", "with"])
def old(request, select):
    return select(request.param, is_old=True)


@pytest.fixture(scope="module")
def new(select):
    return select(EDITED)


def fail_login(cluster):
    """Return the count afterwards."""
    with BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client:
        with pytest.raises(CommandError, match="wrong password"):
            client.propose(encode(["log_in", []]))
        return decode(client.query(encode(["count", []])))


def spawn_all(cluster, environment):
    with mock.patch.dict(os.environ, environment):
        for server in cluster.servers.values():
            server.spawn()
    for server in cluster.servers.values():
        server.wait_until_listening()
    cluster.wait_until_all_ready()


def kill_all(cluster):
    for server in cluster.servers.values():
        server.process.send_signal(signal.SIGKILL)
    for server in cluster.servers.values():
        server.wait_for_exit()


def active_programs(cluster):
    return {each["deploy"]["active_program"] for each in statuses(cluster)}


@contextlib.contextmanager
def old_cluster(directory, old, *options, has_member_list=False):
    """Run three nodes of 1.8 with an archive, and write to them after their last snapshot."""
    extra = (*MACHINE, "--archive", directory / "archive", *options)
    with contextlib.closing(Servers(directory, extra=extra, has_member_list=has_member_list)) as cluster:
        spawn_all(cluster, old)

        def has_uploaded_snapshot():
            return any(each["archive"]["snapshot_due"] is False for each in statuses(cluster))  # None on a follower

        wait_until(has_uploaded_snapshot, "the archive has its first snapshots", TIMEOUT_SECONDS, pause=0.1)
        assert [fail_login(cluster) for _ in range(FAILURES)] == [1, 2, 3]
        yield cluster


@pytest.fixture(scope="module")
def killed(tmp_path_factory, old):
    """The directory of a killed cluster of 1.8."""
    directory = tmp_path_factory.mktemp("killed")

    def is_complete():
        return invoke("history", directory / "archive", "--json").stdout.count(b'"log_in"') == FAILURES

    with old_cluster(directory, old) as cluster:
        wait_until(is_complete, "the archive has all writes", TIMEOUT_SECONDS, pause=0.2)
        kill_all(cluster)
    return directory


def test_a_killed_cluster_serves_again_also_after_the_next_kill(tmp_path, old, new):
    with old_cluster(tmp_path, old) as cluster:
        for count in (FAILURES + 1, FAILURES + 2):
            kill_all(cluster)
            spawn_all(cluster, new)
            assert fail_login(cluster) == count


def test_a_killed_cluster_whose_log_names_no_program_serves_again(tmp_path, select, new):
    """That is the default of embedded nodes in 1.8. Only the checkpoints then tell the code."""
    settings = tmp_path / "settings.toml"
    settings.write_text("rolling_deploys = false\n")
    with old_cluster(tmp_path, select(UNEDITED, is_old=True), "--config", settings) as cluster:
        kill_all(cluster)
        settings.write_text("")
        spawn_all(cluster, new)
        assert fail_login(cluster) == FAILURES + 1


def test_a_rolling_upgrade_is_no_deploy(tmp_path, old, new):
    with old_cluster(tmp_path, old) as cluster:
        before = active_programs(cluster)
        for count, node_id in enumerate(cluster.servers, FAILURES + 1):
            start(cluster, node_id, new)
            cluster.wait_until_all_ready()
            assert fail_login(cluster) == count
        wait_until(lambda: [each["cluster_version"] for each in statuses(cluster)] == [CLUSTER_VERSION] * 3)
        assert active_programs(cluster) == before


def test_a_member_with_an_empty_disk_serves_under_the_name_without_the_keyword(tmp_path, select, new):
    """Nothing on that disk tells it the name."""
    with old_cluster(tmp_path, select(UNEDITED, is_old=True), has_member_list=True) as cluster:
        kill_all(cluster)
        shutil.rmtree(tmp_path / "node-3")
        spawn_all(cluster, new)
        assert fail_login(cluster) == FAILURES + 1
        wait_until(lambda: [each["deploy"]["state"] for each in statuses(cluster)] == ["active"] * 3)


def test_a_cluster_that_has_deployed_the_keyword_under_1_8_serves_after_a_kill(tmp_path, select, new):
    """Its logs have both names."""
    with old_cluster(tmp_path, select(UNEDITED, is_old=True)) as cluster:
        for node_id in cluster.servers:
            start(cluster, node_id, select(EDITED, is_old=True))
            cluster.wait_until_all_ready()
        assert fail_login(cluster) == FAILURES + 1
        kill_all(cluster)
        spawn_all(cluster, new)
        assert fail_login(cluster) == FAILURES + 2


@pytest.mark.parametrize("source", ["archive", "node-1"])
def test_an_export_has_all_writes_and_no_doubt(killed, new, source, tmp_path):
    ran = octopii("snapshot", "export", killed / source, tmp_path / "backup", *MACHINE, environment=new)
    assert ran.returncode == 0, ran.stderr
    assert b"another state" not in ran.stderr
    assert json.loads(octopii("state", tmp_path / "backup", *MACHINE, environment=new).stdout) == {"failures": FAILURES}


def test_the_archive_is_restored(killed, new, tmp_path):
    options = (*MACHINE, "--restore", killed / "archive")
    with contextlib.closing(Servers(tmp_path, extra=options, has_member_list=True)) as restored:
        spawn_all(restored, new)
        assert fail_login(restored) == FAILURES + 1


def test_the_unedited_class_is_refused_with_the_edit(killed, select):
    ran = octopii("state", killed / "archive", *MACHINE, environment=select(UNEDITED))
    assert "write transactional=False" in one_line(ran)


def test_a_class_with_transactions_is_another_program(killed, select, tmp_path):
    """Its replay would lose the count. An export up to a command at which the archive has a snapshot replays none."""
    other = select(EDITED.replace("False", "True"))

    def export_until(line):
        until = f"--until={json.loads(line)['index']}"
        return octopii("snapshot", "export", killed / "archive", tmp_path / until, until, *MACHINE, environment=other)

    exports = map(export_until, invoke("history", killed / "archive", "--json").stdout.splitlines())
    assert "--accept-replay" in one_line(next(each for each in exports if each.returncode))


MIXED = """
from octopii import CommandError, Replicated, TypedStateMachine, command, query

class Counter(TypedStateMachine{keyword}):
    failures: int = 0

    @command
    def log_in(self) -> int:
        self.failures += 1
        return self.failures

    @command
    def fail(self) -> None:
        self.failures += 10
        raise CommandError("wrong password")

class Base(TypedStateMachine, transactional=True):
    pass

class Logins(Counter, {base}):
    pass
"""


@pytest.mark.parametrize("base", ["Replicated", "Base"])
@pytest.mark.parametrize(("old_keyword", "kept"), [("", 0), (", transactional=False", 10)], ids=["without", "with"])
def test_a_killed_class_replays_as_it_ran_if_its_mixin_has_the_keyword(tmp_path, select, base, old_keyword, kept):
    """In release 1.8, the keyword of the first base ended the transactions of the second."""

    def fail():
        with BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client, pytest.raises(CommandError):
            client.propose(encode(["fail", []]))

    with contextlib.closing(Servers(tmp_path, 1, extra=MACHINE)) as cluster:
        spawn_all(cluster, select(MIXED.format(keyword=old_keyword, base=base), is_old=True))
        fail()
        kill_all(cluster)
        spawn_all(cluster, select(MIXED.format(keyword=", transactional=False", base=base)))
        assert log_in(cluster) == kept + 1
        fail()
        assert log_in(cluster) == kept + 2


@pytest.mark.parametrize("way_out", ["deploy under 1.8", "clean stop"])
def test_a_second_keyword_is_an_ordinary_edit(tmp_path, select, way_out):
    """The second hash lacks all of the keywords, so it is not that of a program which had one of them."""
    source = "class Other(TypedStateMachine, transactional=False):\n    pass\n"
    with old_cluster(tmp_path, select(UNEDITED + source, is_old=True)) as cluster:
        if way_out == "clean stop":
            for server in cluster.servers.values():
                server.process.send_signal(signal.SIGTERM)
            for server in cluster.servers.values():
                server.wait_for_exit()
        else:
            for node_id in cluster.servers:
                start(cluster, node_id, select(EDITED + source, is_old=True))
                cluster.wait_until_all_ready()
            kill_all(cluster)
        spawn_all(cluster, select(EDITED + source))
        assert fail_login(cluster) == FAILURES + 1


ZONED = """
from datetime import UTC, datetime
from zoneinfo import ZoneInfo
from octopii import TypedStateMachine, command

START = datetime(2027, 3, 1, tzinfo=ZoneInfo("Europe/Berlin"))

class Logins(TypedStateMachine, transactional=True):
    times: list[datetime] = [START]

    @command
    def log_in(self) -> int:
        self.times.append(START)
        return len(self.times)
"""

GENERATED = """
import time
from octopii import Replicated, command

class Logins(Replicated):
    started: int = int(time.time())

    @command
    def log_in(self) -> int:
        return self.started
"""


def log_in(cluster):
    with BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client:
        return decode(client.propose(encode(["log_in", []])))


def test_a_transactional_class_opens_with_the_zones_that_1_8_has_dropped_and_stores_converted_times(tmp_path, select):
    with contextlib.closing(Servers(tmp_path, 1, extra=MACHINE)) as cluster:
        spawn_all(cluster, select(ZONED, is_old=True))
        assert log_in(cluster) == 2
        kill_all(cluster)
        spawn_all(cluster, select(ZONED))
        with pytest.raises(ApplyFailed, match=r"Store value\.astimezone\(UTC\)"):
            log_in(cluster)
        start(cluster, 1, select(ZONED.replace("append(START)", "append(START.astimezone(UTC))")))
        assert log_in(cluster) == 3


def test_a_generated_default_keeps_its_stored_value_when_a_constant_replaces_it(tmp_path, select):
    with contextlib.closing(Servers(tmp_path, 1, extra=MACHINE)) as cluster:
        spawn_all(cluster, select(GENERATED, is_old=True))
        started = log_in(cluster)
        start(cluster, 1, select(GENERATED.replace("int(time.time())", "0")))
        assert log_in(cluster) == started > 0
