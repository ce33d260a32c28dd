"""The workflows for GitHub are valid, and run commands that exist. Only GitHub can run the workflows themselves."""

import re
import subprocess

import pytest

from tests.integration.software import require
from tests.manual.documents import ROOT

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(not (ROOT / ".github").exists(), reason="the source distribution has no workflows"),
]

WORKFLOWS = sorted(ROOT.glob(".github/workflows/*.yml"))


def test_actionlint_accepts_the_workflows() -> None:
    """It checks their keys, expressions and schedules, and the inputs of well-known actions."""
    assert WORKFLOWS
    ran = subprocess.run([require("actionlint"), *WORKFLOWS], cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_the_workflows_call_targets_that_exist() -> None:
    """Otherwise the nightly workflow would be the first to notice a renamed target."""
    text = "".join(path.read_text(encoding="utf-8") for path in WORKFLOWS)
    called = set(re.findall(r"run: make ([\w-]+)", text))
    assert called
    assert called <= set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE))
