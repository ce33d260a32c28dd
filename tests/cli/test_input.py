"""Commands take input as people type it, read bounded amounts of it, and name what is wrong with it."""

import os
import subprocess

import pytest

from octopii.cli import common, kv, main
from octopii.cli.exit_codes import EXIT_BUG, EXIT_NOT_APPLIED, EXIT_USAGE
from octopii.machines import KvStateMachine
from octopii.store.messages import MAX_VALUE_BYTES
from tests.cli.processes import invoke, one_line
from tests.support.processes import OCTOPII


@pytest.fixture
def cluster(octopii_cluster, monkeypatch):
    """A cluster that the environment names, with spaces and a trailing comma."""
    found = octopii_cluster(KvStateMachine, nodes=1)
    monkeypatch.setenv("OCTOPII_CLUSTER", f" {found.addresses[1]} , ")
    return found


def test_durations_have_units(cluster) -> None:
    """Endless is one, too."""
    assert invoke("kv", "put", "a", "1", "--ttl", "1h30m", "--timeout", "inf").returncode == 0
    assert b'"ttl": 5400.0' in invoke("kv", "export", "--timeout", "15s").stdout


def test_an_empty_variable_is_the_default_node_with_a_warning(cluster, monkeypatch) -> None:
    """It meant that in 1.0. An option overrides it, and an empty option is refused."""
    asked, connect = [], common.BlockingClient

    def connect_to_own_cluster(addresses, **options):  # whatever listens at the default address stays untouched
        asked.extend(addresses)
        return connect(cluster.addresses[1], **options)

    monkeypatch.setattr(common, "BlockingClient", connect_to_own_cluster)
    ran = invoke("kv", "range", environment={"OCTOPII_CLUSTER": ""})
    assert (ran.returncode, asked) == (0, [common.DEFAULT_CLUSTER])
    assert b"warning: OCTOPII_CLUSTER is empty" in ran.stderr
    ran = invoke("kv", "range", "--cluster", cluster.addresses[1], environment={"OCTOPII_CLUSTER": ""})
    assert (ran.returncode, ran.stderr) == (0, b"")
    ran = invoke("kv", "range", "--cluster", "")
    assert ran.returncode == EXIT_USAGE
    assert "is empty" in one_line(ran)


@pytest.mark.parametrize(
    ("words", "make_input", "status", "cause"),
    [
        (("kv", "get", ""), bytes, EXIT_USAGE, "at least one character"),
        (("kv", "delete", "caf\udce9"), bytes, EXIT_USAGE, "UTF-8"),
        (("kv", "put", "a", "1", "--ttl", "0"), bytes, EXIT_USAGE, "from 0.001 on"),
        (("kv", "put", "a", "-"), lambda: bytes(MAX_VALUE_BYTES + 1), EXIT_NOT_APPLIED, "input has more than"),
        (("propose", "-"), lambda: bytes(common.MAX_INPUT_BYTES + 1), EXIT_NOT_APPLIED, "input has more than"),
        (("kv", "import"), lambda: b"\n" + b"x" * (kv.MAX_LINE_CHARACTERS + 1), EXIT_USAGE, "line 2 has more than"),
        (("kv", "import"), lambda: b"[" * 100_000, EXIT_USAGE, "nested too deeply"),
    ],
)
def test_wrong_input_names_its_cause(cluster, words, make_input, status, cause) -> None:
    """The status is never that of a missing key."""
    ran = invoke(*words, data=make_input())
    assert ran.returncode == status
    assert cause in ran.stderr.decode()


def test_an_import_warns_once_of_an_unknown_field(cluster) -> None:
    """A misspelt ttl would make a key permanent. The warnings have a limit."""
    assert invoke("kv", "import", data=b'{"key": "a", "value": "1", "tll": 60}\n' * 2).stderr.count(b"'tll'") == 1
    lines = b"".join(b'{"key": "a", "value": "1", "x%d": 0}\n' % number for number in range(12))
    assert invoke("kv", "import", data=lines).stderr.count(b"warning") == 10


def test_a_bug_has_its_own_status(monkeypatch, capsys) -> None:
    """Python's status would be that of a missing key."""
    monkeypatch.setattr(kv, "_checked", int)
    monkeypatch.setattr("sys.argv", ["octopii", "kv", "put", "a", "1"])
    with pytest.raises(SystemExit) as end:
        main()
    assert end.value.code == EXIT_BUG
    assert "Traceback" in capsys.readouterr().err


@pytest.mark.integration
def test_an_ascii_locale_and_closed_input_work(cluster) -> None:
    """Arguments and output are UTF-8 there."""
    environment = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    subprocess.run(["sh", "-c", '"$@" <&-', "sh", OCTOPII, "kv", "put", "é", "-"], env=environment, check=True)
    assert cluster.client.kv.get("é").value == b""
    assert '"é"'.encode() in subprocess.check_output([OCTOPII, "kv", "export"], env=environment)
