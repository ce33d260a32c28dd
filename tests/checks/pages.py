"""Finds the Markdown pages that test files name, so that a shard cannot forget one in its `pages`."""

import ast
import fnmatch
import functools

from tests.checks.tidy import ROOT, Source, imported_modules, project_files

PAGES = [path for path in project_files() if path.endswith(".md")]

NOT_SCANNED = ("tests/manual/documents.py", "tests/checks/shards.py", "tests/checks/tidy.py")
"""The first loads every page, but its callers name the pages that they use. The others only list pages."""

LISTS = {"DOCUMENTS": "*.md", "IN_ONE_PROCESS": "docs/*.md", "RECIPES": "docs/*.md"}
"""The names in tests/manual/documents.py that stand for many pages."""


def find_pages(files):
    """Return the pages that these files name, or the support modules that they import."""
    seen = set(NOT_SCANNED)
    waiting = list(files)
    patterns = set()
    while waiting:
        file = waiting.pop()
        if file not in seen:
            seen.add(file)
            imported, named = _scan(file)
            waiting += imported
            patterns |= named
    return {page for page in PAGES for pattern in patterns if fnmatch.fnmatch(f"/{page}", f"*/{pattern}")}


@functools.cache
def _scan(file):
    """Return the files below tests/ that a file imports, and its strings that end like a page, as patterns."""
    source = Source(file, (ROOT / file).read_text(encoding="utf-8"))
    modules = [module for _, module in imported_modules(source)]
    modules += [f"{node.module}.{alias.name}" for node in source.nodes(ast.ImportFrom) for alias in node.names]
    paths = [module.replace(".", "/") + ".py" for module in modules if module.startswith("tests.")]

    texts = {node.value for node in source.nodes(ast.Constant) if isinstance(node.value, str)}
    texts |= {"".join(map(_as_pattern, node.values)) for node in source.nodes(ast.JoinedStr)}
    texts |= {pattern for name, pattern in LISTS.items() if f"tests.manual.documents.{name}" in modules}
    return [path for path in paths if (ROOT / path).exists()], {text for text in texts if text.endswith(".md")}


def _as_pattern(piece):
    """An expression in an f-string can be anything."""
    return piece.value if isinstance(piece, ast.Constant) else "*"
