"""The `sh` blocks of each page run in one bash, in their order and in an empty directory.

The complete commands inside the page's sentences run between them.
Only the addresses, the number of seeds and the path of one program differ from the page.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.page_scripts import (
    FILES,
    commands_of,
    program,
    run_script,
    script_from_page,
)
from tests.manual.documents import BLOCKS, DOCUMENTS, ROOT, blocks, runs_in_a_shell

pytestmark = pytest.mark.integration


SHOWN = {"docs/coordination.md": ["backup --full"], "docs/http.md": ["3"], "docs/tutorial.md": ["ann"]}
"""Lines of output, besides the JSON that comments on the page show."""


def pages_to_run() -> list[str]:
    """Return the pages with commands. Those without blocks get the same `NODE`, so one of them can stand for others."""
    pages = [str(page.relative_to(ROOT)) for page in DOCUMENTS if page.name != "CHANGELOG.md"]  # it tells of the past
    with_blocks = {block.page for block in BLOCKS if runs_in_a_shell(block)}
    others = {page: set(commands_of(page)) for page in pages if page not in with_blocks}
    needed = {page for page, own in others.items() if own and not any(own < more for more in others.values())}
    return sorted(with_blocks | needed)


@pytest.mark.parametrize("page", pages_to_run())
def test_the_commands_of_a_page_can_be_typed(page: str, tmp_path: Path) -> None:
    """Each of them succeeds, and prints what the page says."""
    printed = run_script(script_from_page(page), tmp_path)
    for line in [*SHOWN.get(page, ()), *re.findall(r" # (\{.*)", "".join(blocks(page, "sh")))]:
        pattern = ".*".join(map(re.escape, line.split("...")))
        assert re.search(f"^{pattern}$", printed, re.MULTILINE), (line, printed)


def test_the_manual_s_simulation_passes(tmp_path: Path) -> None:
    """pytest runs the simulation that the page on testing an application shows, with fewer seeds."""
    (test,) = [text for text in blocks("docs/application-tests.md", "py") if "workload=Stocktaking" in text]
    (tmp_path / "inventory.py").write_text(program("docs/guide.md", "def count"), encoding="utf-8")
    (tmp_path / "stocktaking.py").write_text(FILES["stocktaking.py"], encoding="utf-8")
    (tmp_path / "test_inventory.py").write_text(test, encoding="utf-8")
    subprocess.run([sys.executable, "-m", "pytest", "--sim-seeds", "2"], cwd=tmp_path, check=True)
