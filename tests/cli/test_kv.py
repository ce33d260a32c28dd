"""`octopii kv` with a real cluster."""

import json
import signal
import subprocess
from collections.abc import Callable

import pytest

from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import octopii, one_line
from tests.support.processes import OCTOPII


@pytest.mark.slow
def test_watch_prints_each_change_until_it_is_interrupted(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """The present values come first. With --json, each line is an object, also for values that are not text."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    kv, address = cluster.client.kv, cluster.addresses[1]
    first = kv.put("c/a", "1")
    command = [str(OCTOPII), "kv", "watch", "--cluster", address, "--prefix", "c/"]
    text = subprocess.Popen(command, stdout=subprocess.PIPE)
    objects = subprocess.Popen([*command, "--json", "--after", str(first)], stdout=subprocess.PIPE)
    assert text.stdout is not None
    assert objects.stdout is not None
    assert text.stdout.readline() == b"%d put c/a 1\n" % first
    kv.put("c/b", b"\xff")
    kv.delete("c/a")
    assert [text.stdout.readline() for _ in range(2)] == [
        b"%d put c/b \xff\n" % (first + 1),
        b"%d delete c/a\n" % (first + 2),
    ]
    assert [json.loads(objects.stdout.readline()) for _ in range(2)] == [
        {"type": "put", "key": "c/b", "revision": first + 1, "value_hex": "ff"},
        {"type": "delete", "key": "c/a", "revision": first + 2},
    ]
    for process in (text, objects):
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == 130
        assert process.stdout is not None
        process.stdout.close()
    ran = octopii("kv", "watch", "--cluster", address, "c/a", "--after", first + 99)
    assert "has not reached revision" in one_line(ran)


def test_delete_prints_json(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """With `--json`, `delete` names the key; a key that does not exist is an error."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    cluster.client.kv.put("a", "1")
    address = cluster.addresses[1]
    deleted = octopii("kv", "delete", "--cluster", address, "a", "--json")
    assert json.loads(deleted.stdout) == {"key": "a", "deleted": True}
    again = octopii("kv", "delete", "--cluster", address, "a", "--json")
    assert (again.returncode, again.stdout) == (1, b"")
