"""The `sh` blocks of each page run in one bash, in their order and in an empty directory.

Only the addresses, the number of seeds and the path of one program differ from the page.
"""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.processes import OCTOPII
from tests.documents import BLOCKS, blocks, can_run, runs_in_a_shell
from tests.integration.software import require
from tests.node.cluster import free_addresses

pytestmark = pytest.mark.integration

PAGE_SECONDS = 300
"""Time for all commands of a page. Those that simulate take longest."""

FILES = {
    "inventory.py": blocks("README.md", "python")[0],
    "mail.py": blocks("README.md", "python")[1],
    "theatre.py": blocks("docs/tutorial.md", "python")[0],
    "mailer.py": blocks("docs/jobs.md", "python")[0],
    "reports.py": blocks("docs/schedules.md", "python")[0],
    "shop.py": blocks("docs/simulation.md", "python")[1],
}
"""What the pages tell their reader to save."""

BEFORE = {
    "octopii kv put": "octopii serve --initial-leader",
    "octopii status --json": "octopii serve --initial-leader",
    "octopii deploy pause": "octopii serve --initial-leader",
    "octopii worker": "octopii serve --initial-leader",
    "octopii dev": "cp ../theatre.py .",
    "octopii snapshot export copy": "octopii serve --initial-leader --data-dir copy-of-node-1 --bind 10.0.0.1:7001",
    "octopii snapshot export copy-of-node-1": "octopii kv put colour green --cluster 10.0.0.1:7001",
    "octopii certs issue client-web": "octopii certs init",
    "curl -N": "octopii kv put config/colour green",
}
"""What a page takes for granted before the command that begins with these words."""

ENDLESS = {
    "octopii serve": "listens on",
    "octopii dev": "listens on",
    "octopii kv watch": "config/limit",
    "curl -N": "config/colour",
    "octopii worker": "the worker runs",
}
"""Commands that need a terminal of their own, and the output after which the next command may begin."""

SHOWN = {"docs/coordination.md": ["backup --full"], "docs/http.md": ["3"], "docs/tutorial.md": ["ann"]}
"""Lines of output, besides the JSON that comments on the page show."""

PRELUDE = """
set -eux
export OCTOPII_CLUSTER=127.0.0.1:5001
curl() { command curl --silent --show-error --fail --noproxy '*' "$@"; }
pgrep() { command pgrep --session 0 "$@"; }  # never the nodes of others
"""


def script_line(command: str) -> str:
    """Return what runs one command of a page."""
    if command.startswith("octopii serve") and "--bind" not in command:
        command += " --bind 127.0.0.1:5001"  # the default, which has to be replaced like all addresses
    if command.startswith("octopii dev"):
        command += " --bind 127.0.0.1:5001 --http 127.0.0.1:8001"
    for start, output in ENDLESS.items():
        if command.startswith(start):
            return f"exec {{output}}< <({command} 2>&1); grep -m 1 {shlex.quote(output)} <&$output"
    return re.sub(r"--seeds \d+", "--seeds 2", command).replace("/usr/local/bin/backup", "echo backup") + "; echo"


def script_from_page(page: str) -> str:
    """Return the commands of a page as a script, with free ports."""
    lines = [PRELUDE]
    granted = {} if page == "README.md" else BEFORE  # the reader of the README has nothing else
    for command in (each for block in BLOCKS if block.page == page for each in block.commands if can_run(each)):
        if command.startswith(("curl ", "kill ")):
            require("curl" if command.startswith("curl ") else "pgrep")
        needed = [script_line(before) for start, before in granted.items() if command.startswith(start)]
        has_node = any("octopii serve --members 127.0.0.1:5001" in line for line in lines)
        lines += [line for line in needed if line not in lines and not (has_node and "octopii serve" in line)]
        lines.append(script_line(command))
    script, address = "\n".join(lines), re.compile(r"\b(?:127|10)\.0\.0\.\d+:\d+")
    fixed = set(address.findall(script))
    free = dict(zip(fixed, free_addresses(len(fixed)), strict=True))
    return address.sub(lambda match: free[match[0]], script)


@pytest.mark.parametrize("page", sorted({block.page for block in BLOCKS if runs_in_a_shell(block)}))
def test_the_commands_of_a_page_can_be_typed(page: str, tmp_path: Path) -> None:
    """Each of them succeeds, and prints what the page says."""
    for name, text in {**FILES, "page.sh": script_from_page(page)}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    environment = {**os.environ, "PATH": f"{OCTOPII.parent}:{os.environ['PATH']}"}
    with (
        (tmp_path / "output").open("wb") as output,
        subprocess.Popen(
            ["bash", "page.sh"], cwd=tmp_path, env=environment, stdout=output, start_new_session=True
        ) as shell,
    ):
        try:
            shell.wait(PAGE_SECONDS)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    printed = (tmp_path / "output").read_text(encoding="utf-8")
    assert shell.returncode == 0, printed
    for line in [*SHOWN.get(page, ()), *re.findall(r" # (\{.*)", "".join(blocks(page, "sh")))]:
        pattern = ".*".join(map(re.escape, line.split("...")))
        assert re.search(f"^{pattern}$", printed, re.MULTILINE), (line, printed)


def test_the_test_of_the_shop_passes(tmp_path: Path) -> None:
    """pytest runs the test that the page on simulation shows, with fewer seeds."""
    (tmp_path / "shop.py").write_text(FILES["shop.py"], encoding="utf-8")
    (tmp_path / "test_shop.py").write_text(blocks("docs/simulation.md", "py")[0], encoding="utf-8")
    subprocess.run([sys.executable, "-m", "pytest", "--sim-seeds", "2"], cwd=tmp_path, check=True)
