"""docs/http.md and the metrics in docs/status.md say what the code does."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from octopii.http import admission, parser, server, watches
from tests.http import metrics_table
from tests.http.requests import problem, request, wait_until_ready
from tests.manual.documents import ROOT
from tests.node.cluster import free_addresses

PAGE = ROOT / "docs" / "http.md"


def test_the_page_lists_every_metric() -> None:
    """The table is the output of `python -m tests.http.metrics_table`."""
    found = metrics_table.TABLE.search(metrics_table.PAGE.read_text(encoding="utf-8"))
    assert found is not None
    assert found[0] == metrics_table.table()


def test_the_page_has_the_limits_of_the_code() -> None:
    """Each number in the table of limits is the constant."""
    limits = PAGE.read_text(encoding="utf-8").partition("## Limits")[2]
    numbers = [int(row.replace(",", "")) for row in re.findall(r"^\| [^|]+ \| ([\d,]+)", limits, re.MULTILINE)]
    assert numbers[:8] == [
        server.MAX_CONNECTIONS,
        server.CLIENT_SECONDS,
        parser.MAX_HEAD_BYTES >> 10,
        admission.MAX_BODY_BYTES >> 20,
        admission.MAX_BODIES_BYTES >> 20,
        admission.MAX_CALLS,
        watches.MAX_WATCHES,
        admission.MAX_RESPONSES_BYTES >> 20,
    ]


@pytest.mark.slow
def test_the_application_mounts_into_fastapi(tmp_path: Path) -> None:
    """The program of the page serves its own paths and those of the node, with one server."""
    (code,) = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)
    node, address = free_addresses(2)
    (tmp_path / "program.py").write_text(code.replace("127.0.0.1:5001", node))
    port = address.rpartition(":")[2]
    command = [sys.executable, "-m", "uvicorn", "--port", port, "program:app"]
    program = subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True)
    assert program.stderr is not None
    try:
        for line in program.stderr:
            if "running on" in line:
                break
        url = f"http://{address}"
        delivered = request(url, "/deliveries?item=pears&count=3", method="POST")
        assert delivered.json == 3
        wait_until_ready(f"{url}/octopii/")
        assert b"<title>Octopii" in request(url, "/octopii/").body
        assert problem(request(url, "/octopii/v1/call/add", method="POST"))["status"] == 403
    finally:
        program.terminate()
        program.communicate()
