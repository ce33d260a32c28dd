"""What an operator sees if a command never returns, and the way out that `status` names."""

import re
import signal
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from octopii.cli.exit_codes import EXIT_SLOW_STOP
from octopii.cli.serve import CLOSE_SECONDS
from tests.cli.processes import invoke, octopii
from tests.support.processes import TIMEOUT_SECONDS

PROGRAM = """
import time
from octopii import TypedStateMachine, command


class Export(TypedStateMachine, transactional=True):
    done: int = 0

    @command
    def export(self, size: int) -> int:
        left = 1
        while left > 0: left -= size; time.sleep(0.001)
        self.done += 1
        return self.done
"""


def readiness(address: str) -> int:
    try:
        with urllib.request.urlopen(f"http://{address}/readyz", timeout=TIMEOUT_SECONDS) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


@pytest.mark.integration
@pytest.mark.parametrize("way_out", ["--skip-entry", "--accept-replay"])
def test_the_way_out_of_an_endless_command(tmp_path: Path, start_cluster, way_out: str) -> None:
    """No node is ready, SIGTERM ends each in time, and both remedies keep what was acknowledged."""
    (tmp_path / "export.py").write_text(PROGRAM)
    (tmp_path / "node.toml").write_text("stop_timeout = 1")
    arguments = ("--state-machine", "export:Export", "--config", "node.toml")
    servers = start_cluster(extra=arguments, cwd=tmp_path, has_http=True)

    def export(size: int, timeout: float) -> bytes:
        options = ("--cluster", servers.cluster, "--timeout", timeout)
        return octopii("call", "export:Export.export", f"size={size}", *options, cwd=tmp_path).stdout.strip()

    assert export(1, 20) == b"1"
    assert export(0, 1) == b""
    for server in servers.servers.values():
        server.wait_for_log("does not return")
    assert [readiness(address) for address in servers.http.values()] == [503] * 3
    status = " ".join(invoke("status", "--cluster", servers.cluster).stdout.decode().split())
    found = re.search(r"command 'export' in entry (\d+): export \(\S*export.py:12\).*? --skip-entry \1,", status)
    assert found is not None, status

    with ThreadPoolExecutor() as pool:
        codes = list(pool.map(lambda server: server.end(signal.SIGTERM), servers.servers.values()))
    assert codes == [EXIT_SLOW_STOP] * 3
    for server in servers.servers.values():
        assert f"did not shut down within {1 + CLOSE_SECONDS:g} s" in server.log
    if way_out == "--accept-replay":
        (tmp_path / "export.py").write_text(PROGRAM.replace("left = 1", "left = 1; assert size > 0"))
    for server in servers.servers.values():
        server.add(*([way_out, found[1]] if way_out == "--skip-entry" else [way_out]))
    servers.start()
    assert export(1, 20) == b"2"
