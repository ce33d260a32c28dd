"""The fenced blocks of all Markdown pages, and the commands among them that no test can run."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = sorted(
    page
    for directory in ("", "bench/", ".github/**/", "deploy/**/", "docs/**/", "examples/**/", "src/**/", "tests/**/")
    for page in ROOT.glob(f"{directory}*.md")
)

NOT_RUN = {
    r"make ": "these are the tests themselves",
    r"(\S+/)?pip install ": "it needs a package registry; `make dist` installs the wheel",
    r"python3\S* -m venv ": "the environment would stay empty without pip",
    r"useradd |ln -s /opt/|mkdir /etc/": "it needs root, and changes the host",
    r"docker |(until )?kubectl ": "it needs a container engine",
    r"helm ": "it needs an API server; tests/integration/test_helm_chart.py starts one, and runs it",
    r"octopii dev .* flask ": "it needs the page's application; tests/cli/test_dev.py runs both",
    r"systemctl ": "it needs systemd; the tests of operations.md start and stop the unit's process instead",
}
"""How such a command begins, and the reason. `tests/manual/test_code_blocks.py` checks what can be checked."""

IN_ONE_PROCESS = tuple(f"docs/{name}.md" for name in ("jobs", "workers", "keys", "coordination", "status"))
"""The pages whose `py` blocks continue each other. `tests/manual/test_manual_pages.py` runs them."""

RECIPES = tuple(
    f"docs/{name}.md" for name in ("operations", "security", "backups", "monitoring", "halted-node", "other-ways")
)
"""The pages about a cluster on three hosts. `tests/cli/test_operations.py` runs their commands."""

PROJECT_README = "examples/metering/README.md"
"""Its commands need the project's files. `tests/manual/test_example_project.py` runs them."""

_FENCE = re.compile(r"^([ >]*)(`{3,}|~{3,}) *(\S*)[^\n]*\n(.*?)^\1\2 *$", re.DOTALL | re.MULTILINE)


@dataclass(frozen=True)
class Block:
    """One fenced block."""

    page: str
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def commands(self) -> list[str]:
        """The commands of a shell block, each on one line and without its comment."""
        lines = self.text.replace("\\\n", " ").splitlines() if self.language == "sh" else []
        return [command for line in lines if (command := re.sub(r"(^|\s+)# .*", "", line))]


def parse_blocks(page: str, text: str) -> list[Block]:
    """Return the blocks of a page, also those in lists and quotations."""
    return [
        Block(page, text.count("\n", 0, match.start()) + 1, match[3], re.sub(f"(?m)^{match[1]}", "", match[4]))
        for match in _FENCE.finditer(text)
    ]


BLOCKS = [block for page in DOCUMENTS for block in parse_blocks(str(page.relative_to(ROOT)), page.read_text("utf-8"))]


def blocks(page: str, language: str) -> list[str]:
    """Return the text of a page's blocks in one language."""
    return [block.text for block in BLOCKS if (block.page, block.language) == (page, language)]


def can_run(command: str) -> bool:
    """Whether a test can run this command."""
    return not any(re.match(start, command) for start in NOT_RUN)


def runs_in_a_shell(block: Block) -> bool:
    """Whether `tests/integration/test_shell_blocks.py` runs it. The pages in `own_tests` need more than a shell."""
    own_tests = (*RECIPES, "docs/data.md", "docs/deploy.md", "docs/django.md")
    return block.page not in (*own_tests, PROJECT_README) and any(map(can_run, block.commands))
