"""The project in `examples/metering` works in a copy, as its README says."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from octopii import Config
from tests.checks.tidy import Source, imported_modules
from tests.cli.dev_process import Dev, is_reachable
from tests.integration.software import require
from tests.manual.documents import BLOCKS, PROJECT_README, ROOT, blocks
from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII
from tests.support.waiting import wait_long

PROJECT = (ROOT / PROJECT_README).parent
_INSTALL, (DEV,), REQUESTS, (SQL_QUERY,), CHECKS = (block.commands for block in BLOCKS if block.page == PROJECT_README)

MISTAKES = {
    "import time; time.time()": "self.clock",
    "from time import monotonic": "self.clock",
    "import dataclasses, datetime; dataclasses.field(default_factory=datetime.datetime.now)": "self.clock",
    "from datetime import datetime; field(default_factory=datetime.now)": "self.clock",
    "from datetime import date; date.today()": "self.clock",
    "from uuid import uuid4; uuid4()": "self.rng",
    "import uuid; uuid.uuid4()": "self.rng",
    "import random; random.random()": "self.rng",
    "import secrets; secrets.token_hex()": "self.rng",
}
"""Lines that differ between nodes, and what ruff's message has to name."""


@pytest.fixture
def project(tmp_path):
    """A copy outside the checkout."""
    return shutil.copytree(PROJECT, tmp_path / "project", ignore=shutil.ignore_patterns(".*", "__pycache__"))


def run(command, directory, status=0):
    """Run a command with the programs of this environment, and return its output."""
    environment = os.environ | {"PATH": f"{OCTOPII.parent}:{os.environ['PATH']}", "no_proxy": "*"}
    ran = subprocess.run(shlex.split(command), cwd=directory, env=environment, capture_output=True, text=True)
    assert ran.returncode == status, ran.stdout + ran.stderr
    return ran.stdout


@pytest.mark.integration
def test_the_project_passes_its_own_checks(project):
    """Its tests pass without a warning, and ruff finds nothing."""
    for command in CHECKS:
        assert "warning" not in run(command, project)


@pytest.mark.integration
def test_the_project_passes_its_quick_tests(project):
    """These are cheap enough for the gate: the check of determinism, which starts six processes, is left out."""
    assert "1 deselected" in run("pytest -k 'not test_all_nodes_compute_the_same'", project)


@pytest.mark.integration
def test_the_project_runs_as_its_readme_says(project):
    """`octopii dev` runs both tasks and the web front, which counts a repeated report once. SQL finds the table."""
    require("curl")
    (web,) = free_addresses(1)
    create, report = (request.replace("127.0.0.1:8000", web) for request in REQUESTS)
    with contextlib.closing(Dev(project, *shlex.split(DEV.replace("8000", web.rpartition(":")[2]))[2:])) as dev:
        dev.expect("metering.schedule.close_month")
        wait_long(lambda: is_reachable(f"http://{web}/openapi.json"), "the web front serves")
        assert run(create, project) == ""
        assert [json.loads(run(report, project))["left"] for _ in range(2)] == [70, 70]
        assert run(f"env OCTOPII_CLUSTER={dev.bind} {SQL_QUERY}", project) == "0\n"
        assert dev.press_ctrl_c() == 128 + signal.SIGINT


@pytest.mark.integration
def test_ruff_bans_the_system_s_time_and_randomness_only_in_the_class(project):
    """It finds each mistake in the modules of the class, names the remedy, and leaves all other modules alone."""
    for module in project.glob("*/*.py"):
        module.write_text("\n".join(MISTAKES))
    findings = json.loads(run("ruff check --output-format json", project, status=1))
    banned = {
        (Path(each["filename"]).name, each["location"]["row"]): each["message"]
        for each in findings
        if each["code"] == "TID251"
    }
    assert {name for name, _ in banned} == {"invoices.py", "meter.py"}
    for name in ("invoices.py", "meter.py"):
        for row, remedy in enumerate(MISTAKES.values(), 1):
            assert remedy in banned[name, row]


@pytest.mark.integration
def test_the_guide_s_lines_for_ruff_find_mistakes_only_in_the_class(tmp_path):
    """They work on their own."""
    (tmp_path / "pyproject.toml").write_text(*blocks("docs/guide.md", "toml"))
    for name in ("inventory.py", "tasks.py"):
        (tmp_path / name).write_text("\n".join(MISTAKES))
    findings = json.loads(run("ruff check --output-format json", tmp_path, status=1))
    banned = {(Path(each["filename"]).name, each["location"]["row"]) for each in findings if each["code"] == "TID251"}
    assert banned == {("inventory.py", row) for row in range(1, len(MISTAKES) + 1)}


def test_the_project_s_modules_import_only_those_above_them_in_the_readme():
    """So no import is circular, not even inside a function."""
    rows = [line for line in (ROOT / PROJECT_README).read_text("utf-8").splitlines() if line.startswith("| `")]
    names = [row.split("`")[1].removesuffix(".py") for row in rows]
    assert {*names, "__init__"} == {path.stem for path in PROJECT.glob("metering/*.py")}
    for position, name in enumerate(names):
        source = Source(f"metering/{name}.py", (PROJECT / f"metering/{name}.py").read_text("utf-8"))
        imported = {module for _, module in imported_modules(source) if module.startswith("metering")}
        assert imported <= {f"metering.{above}" for above in names[:position]}, name


def test_the_project_s_node_settings_limit_the_memory():
    """They are valid, and allow as many reports as their comment says."""
    text = (PROJECT / "node.toml").read_text("utf-8")
    config = Config.from_toml(text)
    assert config.max_memory == 2 << 30
    assert f"allows {int(config.max_idempotency_keys / config.idempotency_ttl)} reports a second" in text
