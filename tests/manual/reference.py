"""Writes the tables of docs/reference.md from the code: `python -m tests.manual.reference` in the project's directory.

The settings come from `Config` with the text below each field. The help of the commands comes from the parser itself,
and is in no file: docs/conf.py adds it to the page `commands` of the site.
"""

import ast
import inspect
import itertools
import re
import typing
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path

import msgspec
from typer.testing import CliRunner

from octopii import config, errors
from octopii.cli.app import app
from octopii.cli.exit_codes import EXCEPTIONS, MEANINGS
from octopii.errors import NotApplied, OctopiiError, OutcomeUnknown, Rejected, ResultNotKept
from octopii.replica.status.report import format_fsync_schedule

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference.md"

CONNECTION_OPTIONS = ("--cluster", "--timeout", "--tls-ca", "--tls-cert", "--tls-key", "--tls-node-names")

COMMANDS_HEAD = """\
The commands that call a cluster take these options, shown below as `[CONNECTION OPTIONS]`. A command lists one of them
again only if its default differs.
"""

_OPTION = re.compile(r"\n  (--[a-z-]+) .*(?:\n {3,}.*)*")

UNITS = {
    "bytes": {"PiB": 1 << 50, "TiB": 1 << 40, "GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "B": 1},
    "seconds": {"d": 86_400, "h": 3_600, "s": 1, "ms": 0.001},
}
"""The units in which the table of settings shows sizes and durations, the largest first. `Config` accepts them all."""

MAIN_SETTINGS = (
    "members",
    "bind_addr",
    "data_dir",
    "tls_ca_file",
    "tls_certificate_file",
    "tls_key_file",
    "allow_bootstrap",
    "archive",
    "max_memory",
    "election_timeout",
)
"""The settings that everyone who runs a cluster in production has to decide on."""

OTHER_WAYS = ("node_id", "peers", "is_initial_leader", "result_checks", "rolling_deploys", "fsync_schedule")
"""The settings that only the readers of docs/other-ways.md change."""


def page() -> str:
    """The page, with a new table below each heading whose table comes from the code."""
    text = PAGE.read_text(encoding="utf-8")
    for heading, table in {**_settings(), "Errors of a call": _errors(), "Exit status": _exit_codes()}.items():
        old = re.search(rf"^#+ {heading}\n(?:[^#|\n].*\n|\n)*((?:\|.*\n)+)", text, re.MULTILINE)
        assert old is not None, f"the page has no table below the heading {heading!r}"
        text = text[: old.start(1)] + table + text[old.end(1) :]
    return text


# --- commands ---------------------------------------------------------------------------------------------------


def commands() -> str:
    """The help of every command, as Markdown."""
    shared = [option[0] for option in _OPTION.finditer(_help_of(["propose"])) if option[1] in CONNECTION_OPTIONS]
    return "\n".join([COMMANDS_HEAD, f"```text{''.join(shared)}\n```\n", *_commands([], shared)])


def _help_of(words: list[str]) -> str:
    """What `octopii ... --help` prints."""
    ran = CliRunner().invoke(app, [*words, "--help"], prog_name="octopii", env={"COLUMNS": "100", "TERM": "dumb"})
    assert ran.exit_code == 0, ran.output
    return ran.output.strip()


def _without(text: str, shared: list[str]) -> str:
    """The help of a command without `--help` and the shared options, however their lines are wrapped."""
    words = [option.split() for option in shared]
    if "\n  --cluster " in text:
        text = text.replace("[OPTIONS]", "[CONNECTION OPTIONS] [OPTIONS]", 1)
        text = _OPTION.sub(lambda option: "" if option[0].split() in words else option[0], text)
    return _OPTION.sub(lambda option: "" if option[1] == "--help" else option[0], text).removesuffix("\n\nOptions:")


def _commands(words: list[str], shared: list[str]) -> list[str]:
    """A section for each command below `words`, in the order of the help."""
    text = _help_of(words)
    if "\nCommands:\n" not in text:
        return [f"## `octopii {' '.join(words)}`\n\n```text\n{_without(text, shared)}\n```\n"]
    names = re.findall(r"^  ([a-z][a-z-]*)  ", text.split("\nCommands:\n")[1], re.MULTILINE)
    return [section for name in names for section in _commands([*words, name], shared)]


# --- exit status ------------------------------------------------------------------------------------------------


def _exit_codes() -> str:
    rows = [("status", "meaning", "errors")]
    for code, meaning in MEANINGS.items():
        kinds = ", ".join(f"`{kind.__name__}`" for kind, its_code in EXCEPTIONS if its_code == code)
        rows.append((str(code), meaning, kinds))
    return _table(rows)


# --- errors -----------------------------------------------------------------------------------------------------


def _errors() -> str:
    """A table of the exceptions that a call may raise, by outcome. The reference of the API describes them."""
    rows = [("outcome", "retryable", "not retryable")]
    listed: list[type[OctopiiError]] = []
    for outcome in (NotApplied, OutcomeUnknown, Rejected, ResultNotKept):
        # `OverloadTimeout` has two of these bases, but its outcome is the first.
        kinds = [kind for kind in dict.fromkeys(_with_subclasses([outcome])) if kind not in listed]
        listed += kinds
        retryable = ", ".join(f"`{kind.__name__}`" for kind in kinds if kind.retryable)
        others = ", ".join(f"`{kind.__name__}`" for kind in kinds if not kind.retryable)
        rows.append((f"`{outcome.__name__}`", retryable, others))
    return _table(rows)


def _with_subclasses(kinds: Sequence[type[OctopiiError]]) -> list[type[OctopiiError]]:
    """The public ones of these exceptions and of their subclasses, each below its parent."""
    public = [kind for kind in kinds if kind.__module__ == errors.__name__]
    return [each for kind in public for each in (kind, *_with_subclasses(kind.__subclasses__()))]


# --- settings ---------------------------------------------------------------------------------------------------


def _settings() -> dict[str, str]:
    """Tables of every field of `Config` with its default, its range and the text below it, by heading."""
    fields = {field.name: field for field in msgspec.structs.fields(config.Config)}
    texts = _field_texts()
    others = [name for name in texts if name not in (*MAIN_SETTINGS, *OTHER_WAYS)]
    groups = {
        "Ten settings to decide on": MAIN_SETTINGS,
        "Further settings": [name for name in others if not _is_limit(name)],
        "Limits": [name for name in others if _is_limit(name)],
        "Settings of other ways": OTHER_WAYS,
    }
    rows = {name: (f"`{name}`", _default(fields[name]), _range(fields[name]), _linked(texts[name])) for name in texts}
    return {title: _settings_table([rows[name] for name in names]) for title, names in groups.items()}


def _settings_table(rows: Sequence[tuple[str, str, str, str]]) -> str:
    """If most of the settings have no range, the others have it after their meaning, instead of in a column."""
    if 2 * sum(bool(span) for _, _, span, _ in rows) > len(rows):
        return _table([("setting", "default", "range", "meaning"), *rows])
    merged = [(name, default, f"{text} Range: {span}." if span else text) for name, default, span, text in rows]
    return _table([("setting", "default", "meaning"), *merged])


def _is_limit(name: str) -> bool:
    return name.startswith(("max_", "session_window_")) or name.endswith(("_queue_bytes", "_cache_bytes"))


def _field_texts() -> dict[str, str]:
    tree = ast.parse(inspect.getsource(config))
    (body,) = [node.body for node in tree.body if isinstance(node, ast.ClassDef) and node.name == "Config"]
    texts = {}
    for field, text in itertools.pairwise(body):
        if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name):
            assert isinstance(text, ast.Expr), field.target.id
            assert isinstance(text.value, ast.Constant), field.target.id
            texts[field.target.id] = " ".join(str(text.value.value).split())
    return texts


def _linked(text: str) -> str:
    """The text with a link, under the page's title, wherever it cites a page."""

    def link(cited: re.Match[str]) -> str:
        title = re.findall(r"^# (.+)", (PAGE.parent / cited[1]).read_text(encoding="utf-8"), re.MULTILINE)[0]
        return f"[{title}]({cited[0].removeprefix('docs/')})"

    return re.sub(r"docs/([\w-]+\.md)(#[\w-]+)?", link, text)


def _default(field: msgspec.structs.FieldInfo) -> str:
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    if value in (None, {}, ()):
        return ""
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, str):
        return f'`"{value}"`'
    if isinstance(value, int | float):
        return _quantity(value, _bounds(field))
    return f'`"{format_fsync_schedule(value)}"`'


def _bounds(field: msgspec.structs.FieldInfo) -> msgspec.Meta:
    return next((meta for meta in typing.get_args(field.type) if isinstance(meta, msgspec.Meta)), msgspec.Meta())


def _range(field: msgspec.structs.FieldInfo) -> str:
    bounds = _bounds(field)
    if bounds.ge is None or bounds.le is None:
        return ""
    return f"{_quantity(bounds.ge, bounds)} to {_quantity(bounds.le, bounds)}"


def _quantity(value: float, bounds: msgspec.Meta) -> str:
    """A number in the largest unit that leaves it whole. A huge count is written as a power of two."""
    for unit, factor in UNITS.get((bounds.extra or {}).get("unit", ""), {}).items():
        if value and (count := Fraction(str(value)) / Fraction(str(factor))).denominator == 1:
            return f"{count}{unit}"
    for power in range(32, 65):
        if value in (2**power, 2**power - 1):
            return f"2<sup>{power}</sup>" + ("" if value == 2**power else " - 1")
    return f"{value:,}"


def _table(rows: Sequence[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(row) + " |" for row in rows]
    return "\n".join([lines[0], "|" + "---|" * len(rows[0]), *lines[1:], ""])


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
