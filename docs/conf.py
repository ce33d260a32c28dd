"""Settings of Sphinx, which builds the documentation site: `make docs`."""

import enum
import inspect
import itertools
import re
import sys
from pathlib import Path

import msgspec
from docutils.nodes import Element
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.ext.napoleon import Config, GoogleDocstring
from sphinx.util import logging

ROOT = Path(__file__).resolve().parent.parent
sys.path[:0] = [str(ROOT / "src"), str(ROOT)]

from octopii import task  # noqa: E402 - found through the path above
from octopii.version import __version__  # noqa: E402 - likewise
from tests.manual.api_reference import HOOKS, find_flaws, public_bases  # noqa: E402 - likewise
from tests.manual.reference import commands  # noqa: E402 - likewise

project = "Octopii"
author = "the Octopii authors"
release = __version__
extensions = ["myst_parser", "sphinx.ext.autodoc"]
exclude_patterns = ["README.md"]  # repository hosts show it for this folder; the site begins with index.md

html_theme = "furo"
html_title = f"Octopii {release}"
html_show_copyright = False
html_copy_source = False
html_static_path = ["site.css", "site.js"]
html_css_files = ["site.css"]
html_js_files = ["site.js"]

myst_heading_anchors = 4  # the anchors that repository hosts give to headings, so that links work in both places

# Docstrings put code in single backticks, as Markdown does. A name that the reference has becomes a link.
default_role = "py:obj"
suppress_warnings = ["ref.python"]  # `.revision` may mean an attribute of several classes
autodoc_member_order = "bysource"
autodoc_typehints_format = "short"
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

# Pages outside this directory that the site contains; each has a page here that includes it.
INCLUDED = {
    "ARCHITECTURE.md": "internals/architecture.md",
    "CHANGELOG.md": "changes.md",
    "CONTRIBUTING.md": "internals/contributing.md",
    "bench/README.md": "benchmark-programs.md",
    "examples/metering/README.md": "example-project.md",
}

SIGNATURE_REPAIRS = {
    r"\*(args|kwargs): ~typing\.~P": r"*\1: P.\1",
    r"~typing\.Annotated\[(\w+), .*?\)]": r"\1",
    r"frozenset\(\{}\)": "frozenset()",
    r"<class '[\w.]*\.(\w+)'>": r"\1",
    r"<function [\w.<>]+>": "...",  # the docstring says what the default function does
}


def _link_included_pages(_app: Sphinx, page: str, source: list[str]) -> None:
    """Let links to pages outside this directory lead to their place in the site."""
    up = "../" * page.count("/")
    for path, place in INCLUDED.items():
        source[0] = source[0].replace(f"]({up}../{path}", f"]({up}{place}")


def _link_from_included_pages(_app: Sphinx, _path: Path, _page: str, source: list[str]) -> None:
    """Do the same for links from the changelog to such pages. The directive `include` then removes "docs/"."""
    for path in ("bench/README.md", "examples/metering/README.md"):
        source[0] = source[0].replace(f"]({path}", f"](docs/{INCLUDED[path]}")
    # The index of the examples is no page of the site, so only the text of a link to it remains.
    source[0] = re.sub(r"\[([^]]+)]\(examples/README\.md\)", r"\1", source[0])


def _add_help_of_commands(_app: Sphinx, page: str, source: list[str]) -> None:
    """Continue commands.md with the `--help` of every command, of which the repository keeps no copy."""
    if page == "commands":
        source[0] += "\n" + commands()


def _add_docstring_of_task(app: Sphinx, page: str, source: list[str]) -> None:
    """Insert the docstring of `task`, which autodoc would show only below all of its overloads."""
    if page == "api/jobs":
        lines = inspect.cleandoc(task.__doc__).splitlines()
        app.emit("autodoc-process-docstring", "function", "octopii.task", task, None, lines)
        source[0] = source[0].replace(".. conf.py inserts the docstring of task here.", "\n   ".join(lines))


def _correct_signature(
    _app: Sphinx, _what: str, _name: str, value: object, _options: object, parameters: str | None, result: str | None
) -> tuple[str, str | None] | None:
    """Write a signature as a caller would, and leave out a constructor that says nothing."""
    if not parameters:
        return None
    if isinstance(value, type):
        if issubclass(value, enum.Enum) or re.fullmatch(r"\(\*args[^,]*, \*\*kwargs[^,]*\)", parameters):
            return "", None
        if "<factory>" in parameters:
            for field in msgspec.structs.fields(value):
                if field.default_factory is not msgspec.NODEFAULT:
                    parameters = parameters.replace("<factory>", repr(field.default_factory()), 1)
    for pattern, replacement in SIGNATURE_REPAIRS.items():
        parameters = re.sub(pattern, replacement, parameters)
    return parameters, result


def _add_public_bases(_app: Sphinx, what: str, _name: str, value: object, _options: object, lines: list[str]) -> None:
    """Name the bases that a reader can look up. The option `show-inheritance` would also name the internal bases."""
    if what in ("class", "exception") and (bases := public_bases(value)):
        lines[:0] = ["Bases: " + ", ".join(f"`~{base}`" for base in bases), ""]


def _explain_retryable_once(
    _app: Sphinx, _what: str, name: str, _value: object, _options: object, lines: list[str]
) -> None:
    """Show only the value of `retryable` in the exceptions that override it."""
    if name.endswith(".retryable") and name != "octopii.OctopiiError.retryable":
        lines.clear()


def _link_to_main_package(app: Sphinx, env: BuildEnvironment, link: pending_xref, text: Element) -> Element | None:
    """Look for an unknown name in `octopii`. A setting leads to `Config`, which stands below a link to its table."""
    if link.get("refdomain") != "py" or not link["reftarget"][:1].isupper():
        return None
    target = "octopii." + re.sub(r"^Config\..*", "Config", link["reftarget"])
    return env.get_domain("py").resolve_xref(env, link.get("refdoc"), app.builder, "obj", target, link, text)


def _format_sections(_app: Sphinx, _what: str, _name: str, _value: object, _options: object, lines: list[str]) -> None:
    """Turn "Args:" and similar sections into lists. Napoleon as an extension would misread colons in other texts."""
    if "Example::" in lines:
        lines[:] = GoogleDocstring(lines, Config()).lines()
        lines[lines.index("Example::")] = "**Example**"


def _keep_indented_blocks(
    _app: Sphinx, _what: str, _name: str, _value: object, _options: object, lines: list[str]
) -> None:
    """Show indented blocks of a docstring as they are: they are code and tables."""
    shown, is_block = [], False
    for before, line in itertools.pairwise(["", *lines]):
        if line and not line.startswith("    "):
            is_block = False
        elif line and not before and not is_block:
            is_block = True
            shown += ["::", ""]
        shown.append(line)
    lines[:] = shown


def _skip_names_of_others(
    _app: Sphinx, _what: str, _name: str, value: object, _skip: bool, _options: object
) -> bool | None:
    """Leave out classes that our modules only pass on, such as the exceptions of `sqlite3`."""
    return True if isinstance(value, type) and not value.__module__.startswith("octopii") else None


def _skip_hooks(_app: Sphinx, _what: str, name: str, _value: object, _skip: bool, _options: object) -> bool | None:
    """Leave out the names in `HOOKS`."""
    return True if name in HOOKS else None


def _check_api(_app: Sphinx, env: BuildEnvironment) -> None:
    """Warn of each flaw in the API reference, which fails `make docs`."""
    pages = [env.get_doctree(page) for page in sorted(env.found_docs) if page.startswith("api/")]
    for flaw in find_flaws(pages):
        logging.getLogger(__name__).warning(flaw)


def setup(app: Sphinx) -> None:
    """Register the functions above, and the check of the API reference."""
    app.connect("env-check-consistency", _check_api)
    app.connect("source-read", _link_included_pages)
    app.connect("include-read", _link_from_included_pages)
    app.connect("source-read", _add_help_of_commands)
    app.connect("source-read", _add_docstring_of_task)
    app.connect("autodoc-process-signature", _correct_signature)
    app.connect("autodoc-process-docstring", _format_sections)
    app.connect("autodoc-process-docstring", _keep_indented_blocks)
    app.connect("autodoc-process-docstring", _add_public_bases)
    app.connect("autodoc-process-docstring", _explain_retryable_once)
    app.connect("missing-reference", _link_to_main_package)
    app.connect("autodoc-skip-member", _skip_names_of_others)
    app.connect("autodoc-skip-member", _skip_hooks)
