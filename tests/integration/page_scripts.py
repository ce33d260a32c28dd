"""Turns the shell commands of a page into a script, and runs the script."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
from pathlib import Path

from tests.integration.software import require
from tests.manual.documents import BLOCKS, ROOT, blocks, can_run, runs_in_a_shell
from tests.node.cluster import to_free_ports
from tests.support.inline_commands import inline_commands, is_complete
from tests.support.processes import OCTOPII

PAGE_SECONDS = 300
"""Time for all commands of a page. Those that simulate take longest."""


def program(page: str, words: str) -> str:
    """Return the only program of a page that contains these words."""
    (text,) = [text for text in blocks(page, "python") if words in text]
    return text


FILES = {
    "warehouse.py": blocks("README.md", "python")[0],
    "inventory.py": blocks("docs/guide.md", "python")[0],
    "next_inventory.py": "import inventory, octopii\n"
    "class Inventory(inventory.Inventory):\n"
    "    snapshot_version = 2\n"
    "    keep = octopii.migrates(from_version=1)(lambda self, state: state)",
    "mail.py": blocks("README.md", "python")[1],
    "theatre.py": blocks("docs/tutorial.md", "python")[0],
    "mailer.py": blocks("docs/jobs.md", "python")[0],
    "reports.py": program("docs/jobs.md", "def nightly_report"),
    "stocktaking.py": next(text for text in blocks("docs/application-tests.md", "py") if "class Stocktaking" in text),
    "composite/shop.py": program("docs/guide.md", "class Items").partition("with tempfile")[0],
    "tables/shop.py": blocks("docs/tables.md", "python")[0],
    "test_node.py": "import octopii\ndef test_it_is_empty(): assert octopii.BlockingClient().kv.get('a') is None",
    "orders.py": program("docs/walrus.md", "except CorruptLogError"),
}
"""What the pages tell their reader to save."""

NODE = "octopii serve --initial-leader"
"""The cluster of a page that starts none."""

BEFORE = {
    "octopii kv put": NODE,
    "octopii status --json": NODE,
    "octopii deploy pause": NODE,
    "octopii worker": NODE,
    "octopii job cancel": NODE,
    "octopii snapshot create": NODE,
    "octopii dev --state-machine theatre": "cp ../theatre.py .",
    "octopii dev --state-machine shop": "cd tables",
    "octopii propose $'SUBMIT": f"{NODE} --state-machine octopii.machines:TaskQueueStateMachine",
    "octopii call shop:Items": f"cd composite\n{NODE} --state-machine shop:Shop --bind 127.0.0.1:5002\n"
    "export OCTOPII_CLUSTER=127.0.0.1:5002",
    "octopii sql --cluster": "octopii serve --members 127.0.0.1:5001 --state-machine octopii.sql:SqliteStateMachine",
    'octopii sql ".restore': "sqlite3 old.db 'CREATE TABLE old (a)'\noctopii sql 'DROP TABLE job'",
    "sqlite3 old.db .dump": "sqlite3 old.db 'ALTER TABLE old RENAME TO older'",
    "octopii wal salvage": "python orders.py",
    "octopii certs issue": "octopii certs init",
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

PROGRAMS = {"curl": "curl", "kill": "pgrep", "sqlite3": "sqlite3"}
"""The program of others that a command needs, by its first word."""

PRELUDE = """
set -euxo pipefail
export OCTOPII_CLUSTER=127.0.0.1:5001
curl() { command curl --silent --show-error --fail --noproxy '*' "$@"; }
pgrep() { command pgrep --session 0 "$@"; }  # never the nodes of others
"""


def script_line(command: str) -> str:
    """Return what runs one command of a page."""
    if command.endswith(" --help"):  # it ends at once, whatever the command would do
        return command
    if command.startswith("octopii serve") and "--bind" not in command:
        command += " --bind 127.0.0.1:5001"  # the default, which has to be replaced like all addresses
    command = command.replace("octopii dev", "octopii dev --bind 127.0.0.1:5001 --http 127.0.0.1:8001")
    for start, output in ENDLESS.items():
        if command.startswith(start) and " -- " not in command:  # `octopii dev` ends with its application
            line = f"exec {{output}}< <(exec {command} 2>&1); grep -m 1 {shlex.quote(output)} <&$output"
            return line + "; dev=$!" * (start == "octopii dev")
    if command.startswith("octopii status"):  # unlike a read, it does not wait for the first election
        command = f"{command} || {{ octopii kv range none; {command}; }}"
    if command.startswith("octopii sim"):
        command = re.sub(r" --seeds \d+", "", command) + " --seeds 2"
    return command.replace("/usr/local/bin/backup", "echo backup") + "; echo"


def commands_of(page: str) -> list[str]:
    """Return the commands of a page's blocks and sentences in their order. A sentence waits for the page's nodes."""
    shell_blocks = [block for block in BLOCKS if block.page == page and runs_in_a_shell(block)]
    found = [(block.line, command) for block in shell_blocks for command in block.commands]
    nodes = min((line for line, command in found if command.startswith("octopii serve")), default=0)
    sentences = {command: line for line, command in inline_commands((ROOT / page).read_text(encoding="utf-8"))}
    found += [(max(line, nodes), command) for command, line in sentences.items() if is_complete(command)]
    return [command for _, command in sorted(found, key=lambda each: each[0]) if can_run(command)]


def script_from_page(page: str, *further_lines: str) -> str:
    """Return the commands of a page as a script, with free ports."""
    lines = [PRELUDE]
    granted = {} if page == "README.md" else BEFORE  # the reader of the README has nothing else
    for command in commands_of(page):
        if needs := PROGRAMS.get(command.split()[0]):
            require(needs)
        needed = [each for start, before in granted.items() if command.startswith(start) for each in before.split("\n")]
        if any("octopii serve" in line for line in lines):  # a second cluster would hide a wrong address
            needed = [each for each in needed if each != NODE]
        elif command.startswith("octopii serve") and any("dev=$!" in line for line in lines):
            lines.append("kill $dev; wait $dev || true")  # and so would `octopii dev`
        lines += [line for line in map(script_line, needed) if line not in lines]
        lines.append(script_line(command))
    script = "\n".join([*lines, *further_lines])
    return to_free_ports(script)(script)


def run_script(script: str, directory: Path, programs: Path = OCTOPII.parent) -> str:
    """Run a script beside `FILES`, with `programs` first in its PATH, and return its output. It has to succeed."""
    for name, text in {**FILES, "page.sh": script}.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text, encoding="utf-8")
    environment = {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}"}
    with (
        (directory / "output").open("wb") as output,
        subprocess.Popen(
            ["bash", "page.sh"], cwd=directory, env=environment, stdout=output, start_new_session=True
        ) as shell,
    ):
        try:
            shell.wait(PAGE_SECONDS)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    printed = (directory / "output").read_text(encoding="utf-8")
    assert shell.returncode == 0, printed
    return printed
