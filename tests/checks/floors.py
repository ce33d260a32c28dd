"""`python -m tests.checks.floors` prints constraints.txt with the minimum versions that pyproject.toml declares.

What those packages install in turn stays as new as it is pinned, which is what a user with an old lock file may have.
"""

import re
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]

USERS_EXTRAS = ("http", "sql", "django", "otel")
"""The other extras are tools of this project, which runs them only in their pinned versions."""


def _name(requirement: str) -> str:
    return re.split(r"[^\w.-]", requirement)[0].lower().replace("_", "-")


def floors(pyproject: dict[str, Any]) -> dict[str, str]:
    """Return the minimum version of each package that users install. Raises `ValueError` if one has none."""
    project = pyproject["project"]
    extras = [each for extra in USERS_EXTRAS for each in project["optional-dependencies"][extra]]
    extras = [each for each in extras if _name(each) != project["name"]]  # one extra includes another
    found = {}
    for requirement in [*pyproject["build-system"]["requires"], *project["dependencies"], *extras]:
        floor = re.search(r">=\s*([\w.]+)", requirement.partition(";")[0])
        if floor is None:
            raise ValueError(f"{requirement} has no minimum version: give it one with >= in pyproject.toml")
        found[_name(requirement)] = floor[1]
    return found


def constraints(pyproject: dict[str, Any], pinned: str) -> list[str]:
    """Return the lines of a constraints file, in which the minimum versions replace the pinned ones."""
    lowest = floors(pyproject)
    lowest["opentelemetry-sdk"] = lowest["opentelemetry-api"]  # it names the exact versions of its other packages
    lowest["importlib-metadata"] = "8.5.0"  # the newest that the oldest `opentelemetry-api` accepts
    others = [line for line in pinned.splitlines() if _name(line) and _name(line) not in lowest]
    others = [line for line in others if not line.startswith("opentelemetry-")]
    return [*(f"{name}=={version}" for name, version in lowest.items()), *others]


if __name__ == "__main__":
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    print(*constraints(declared, (ROOT / "constraints.txt").read_text(encoding="utf-8")), sep="\n")
