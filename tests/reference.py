"""Writes docs/reference.md from the code: `python -m tests.reference` in the project's directory.

The command line comes from the parser itself, the settings from `Config` with the text below each field.
"""

import ast
import inspect
import itertools
import re
import typing
from collections.abc import Sequence
from pathlib import Path

import msgspec
from typer.testing import CliRunner

from octopii import config, errors
from octopii.cli.app import app
from octopii.cli.exit_codes import EXCEPTIONS, MEANINGS
from octopii.errors import NotApplied, OctopiiError, OutcomeUnknown, Rejected, ResultNotKept
from octopii.replica.status.report import format_fsync_schedule

PAGE = Path(__file__).resolve().parent.parent / "docs" / "reference.md"

HEAD = """\
# Reference

This page lists all [settings](#settings), [errors](#errors-of-a-call), [commands](#commands) and
[exit codes](#exit-status). [Operations](operations.md) explains when to use them.
`python -m tests.reference` generates the page from the code; do not edit it by hand.
"""

CONNECTION_OPTIONS = ("--cluster", "--timeout", "--tls-ca", "--tls-cert", "--tls-key", "--tls-node-names")

COMMANDS_HEAD = """\
Every command has `--help`. Those that call a cluster take these options, shown below as `[CONNECTION OPTIONS]`. A
command lists one of them again only if its default differs.
"""

_OPTION = re.compile(r"\n  (--[a-z-]+) .*(?:\n {3,}.*)*")

ERRORS_HEAD = """\
[Connect a client](clients.md#errors) explains the groups of errors, and what to do about each. The column
"retryable" shows the class attribute of that name. All of these classes are in `octopii.errors`.

"""

OTHER_ERRORS_HEAD = """\
These errors come from locks, jobs, settings and the write-ahead log. SQL raises
[the exceptions of `sqlite3`](sql.md#errors).

"""

SETTINGS_HEAD = """\
These are the fields of `Config`. The TOML file of `octopii serve --config` uses the same names, and
[Input](input.md) shows how to write durations and sizes.
"""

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


def page() -> str:
    """The whole page."""
    shared = [option[0] for option in _OPTION.finditer(_help_of(["propose"])) if option[1] in CONNECTION_OPTIONS]
    parts = [HEAD, "## Settings\n", _settings(), *_errors()]
    parts += ["## Commands\n", COMMANDS_HEAD, f"```text{''.join(shared)}\n```\n", *_commands([], shared)]
    parts += ["## Exit status\n", _exit_codes()]
    return "\n".join(parts)


# --- commands ---------------------------------------------------------------------------------------------------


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
        return [f"### `octopii {' '.join(words)}`\n\n```text\n{_without(text, shared)}\n```\n"]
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


def _errors() -> list[str]:
    """A section for the exceptions that a call may raise, and one for all others."""
    of_calls = _with_subclasses([NotApplied, OutcomeUnknown, Rejected, ResultNotKept])
    others = [kind for kind in _with_subclasses([OctopiiError]) if kind not in of_calls]
    return [
        *("## Errors of a call\n", ERRORS_HEAD + _error_table(of_calls)),
        *("## Other errors\n", OTHER_ERRORS_HEAD + _error_table(others)),
    ]


def _with_subclasses(kinds: Sequence[type[OctopiiError]]) -> list[type[OctopiiError]]:
    """The public ones of these exceptions and of their subclasses, each below its parent."""
    public = [kind for kind in kinds if kind.__module__ == errors.__name__]
    return [each for kind in public for each in (kind, *_with_subclasses(kind.__subclasses__()))]


def _error_table(kinds: Sequence[type[OctopiiError]]) -> str:
    rows = [("exception", "is a", "retryable", "meaning")]
    for kind in kinds:
        bases = ", ".join(f"`{base.__name__}`" for base in kind.__bases__)
        meaning = " ".join((kind.__doc__ or "").split())
        rows.append((f"`{kind.__name__}`", bases, "yes" if kind.retryable else "no", meaning))
    return _table(rows)


# --- settings ---------------------------------------------------------------------------------------------------


def _settings() -> str:
    """Every field of `Config` with its range, default and the text below it."""
    hints = typing.get_type_hints(config.Config, include_extras=True)
    defaults = {field.name: _field_default(field) for field in msgspec.structs.fields(config.Config)}
    texts = _field_texts()
    others = [name for name in texts if name not in MAIN_SETTINGS]
    groups = {
        "Ten settings to decide on": MAIN_SETTINGS,
        "Further settings": [name for name in others if not _is_limit(name)],
        "Limits": [name for name in others if _is_limit(name)],
    }
    parts = [SETTINGS_HEAD]
    for title, names in groups.items():
        rows = [(f"`{name}`", defaults[name], _range(hints[name]), texts[name]) for name in names]
        parts += [f"### {title}\n", _table([("setting", "default", "from, to", "meaning"), *rows])]
    return "\n".join([*parts, 'In a TOML file, `peers` is a table: write `[peers]`, and below it `2 = "host:port"`.\n'])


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


def _field_default(field: msgspec.structs.FieldInfo) -> str:
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    if value in (None, {}, ()):
        return ""
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, str):
        return f'`"{value}"`'
    if isinstance(value, int | float):
        return f"`{value:_}`" if isinstance(value, int) else f"`{value:g}`"
    return f'`"{format_fsync_schedule(value)}"`'


def _range(hint: object) -> str:
    metas = [meta for meta in typing.get_args(hint) if isinstance(meta, msgspec.Meta)]
    if not metas or metas[0].ge is None or metas[0].le is None:
        return ""
    unit = f" {metas[0].extra['unit']}" if metas[0].extra else ""
    if unit == " bytes":
        return f"{_size(metas[0].ge)}, {_size(metas[0].le)}"
    return f"{_number(metas[0].ge)}, {_number(metas[0].le)}{unit}"


def _size(size: float) -> str:
    for power, unit in ((5, "PiB"), (4, "TiB"), (3, "GiB"), (2, "MiB"), (1, "KiB")):
        if size and size % 1024**power == 0:
            return f"{size // 1024**power} {unit}"
    return f"{_number(size)} B" if size else "0"


def _number(value: float) -> str:
    return f"{value:_}" if isinstance(value, int) else f"{value:g}"


def _table(rows: Sequence[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(row) + " |" for row in rows]
    return "\n".join([lines[0], "|" + "---|" * len(rows[0]), *lines[1:], ""])


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
