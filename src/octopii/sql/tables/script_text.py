"""Finds what has to run of a script as people write it: with BEGIN and COMMIT, with pragmas, or as a dump.

A script that release 1.8 has accepted must keep its effect. So whatever is left out or replaced here either has no
effect, or was refused by that release.
"""

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from itertools import pairwise
from typing import Final, NamedTuple

import apsw

from octopii.sql.client import control
from octopii.sql.dumps.foreign import CREATE_SEQUENCES, DumpTranslator, spell_infinity, verb_and_target
from octopii.sql.dumps.steps import Step, batches, reading
from octopii.sql.dumps.virtual_tables import shadow_table_owner
from octopii.sql.flags import encode_flags
from octopii.sql.messages import Statement
from octopii.sql.tokens import first_word, split_statements, strip_leading_comments, tokens, unquote

_BATCH_BYTES: Final = 1 << 20
"""Size of the rows of a dump's virtual table that are in memory at once."""

_FRAMES: Final[tuple[list[str], ...]] = ([], ["begin", "commit"], ["begin", "end"])


class ScriptText(NamedTuple):
    """The statements of a script, each with its flags, and without those that concern only the connection."""

    statements: list[Statement]
    frame: list[str]
    """The first words of the statements that begin or end a transaction."""
    turns_keys_off: bool
    """Whether it does so anywhere. They are then off for the whole script, which is one transaction."""

    @classmethod
    def parse(cls, script: str) -> "ScriptText":
        """Split a script. Its mistakes show only when it runs."""
        statements: list[Statement] = []
        frame: list[str] = []
        flags: set[str] = set()
        turns_keys_off = False
        for text in map(strip_leading_comments, split_statements(script)):
            word = first_word(text)
            normal = control.normalize(text) if word in control.CONTROL_WORDS else ""
            if control.TRANSACTION_CONTROL.fullmatch(normal):
                frame.append(word)
            elif (flag := control.FLAG.fullmatch(normal)) and flag[2] not in (None, " = "):  # SQLite ignores ''
                name, is_on = flag[1], bool(flag[3])
                if name == "foreign_keys":
                    turns_keys_off |= not is_on
                else:
                    flags = flags | {name} if is_on else flags - {name}
            elif not _has_no_effect(normal) and not _creates_internals(text):
                statements.append(Statement(encode_flags(flags) + text))
        return cls(statements, frame, turns_keys_off)

    def frame_error(self) -> str:
        """Return what is wrong with the script's own transaction; an empty text if nothing is."""
        if self.frame in _FRAMES:
            return ""
        is_unfinished = self.frame in (["begin"], ["begin", "rollback"])
        return (
            f"it has {', '.join(self.frame).upper():.100}, but each script is one transaction: keep one BEGIN and one "
            f"COMMIT, or neither{'. If it is a dump, that is incomplete: make a new one' if is_unfinished else ''}"
        )

    def tables_of_dump(self) -> list[str]:
        """Return the new tables if the script only creates and fills them in a transaction, as dumps do; else none."""
        targets = [verb_and_target(each.text) for each in self.statements]
        created = [name for verb, name in targets if verb == "create table"]
        written = {name.lower() for verb, name in targets if verb in ("insert into", "delete from")}
        deleted = {name.lower() for verb, name in targets if verb == "delete from"}
        virtual = {shadow_table_owner(each.text) for each in self.statements}
        others = written - virtual - {name.lower() for name in created}
        verbs = {"create table", "create", "insert into", "delete from", "analyze", "pragma"}
        is_dump = (
            self.frame
            and written
            and all(verb in verbs for verb, _ in targets)
            and all(name.startswith("sqlite_") for name in others | deleted)
        )
        return created if is_dump else []


def _has_no_effect(normal: str) -> bool:
    """Whether a script can do without a statement, which is given as `control.normalize` returns it."""
    if control.VACUUM.fullmatch(normal) or control.BUSY_TIMEOUT.fullmatch(normal):
        return True
    # Nobody reads the rows of this check. Foreign keys are either enforced, or checked when the script ends.
    if normal.partition(" = ")[0] == "pragma foreign_key_check":
        return True
    return control.tuning_result(normal) is not None


def _creates_internals(text: str) -> bool:
    """`.schema` of `sqlite3` lists tables that only SQLite may create, which it does when it needs them."""
    verb, name = verb_and_target(text)
    return verb == "create table" and name in ("sqlite_sequence", "sqlite_stat1", "sqlite_stat4")


def drops_table(script: str) -> bool:
    """Whether a script counts as one that drops a table, and so runs without foreign keys.

    Two adjacent names or texts with these words count too, because such a script has run without them in release 1.8.
    """
    return ("drop", "table") in pairwise(unquote(token).lower() for token in tokens(script))


def dropped_or_renamed(statement: str) -> tuple[str, str]:
    """Return the name that a statement takes from a table, and the new one. Each is empty if there is none."""
    if first_word(statement) not in ("drop", "alter"):
        return "", ""
    names = [token for token in tokens(statement) if token != ";"]
    match [name.lower() for name in names]:
        case ["drop", "table", *_, _]:
            return unquote(names[-1]), ""
        case ["alter", "table", *_, _, "rename", "to", _]:
            return unquote(names[-4]), unquote(names[-1])
    return "", ""


def translate(statements: Sequence[Statement], tables_of_dump: Sequence[str]) -> Generator[Statement, None, None]:
    """Yield the statements, with those of a dump in a form that a cluster accepts. Raises `sqlite3.Error`."""
    # The translator reorders tables that look like those of a full-text index, so other scripts must not reach it.
    needs_translator = any(_writes_internals(each.text) for each in statements)
    with closing(DumpTranslator()) as translator, reading("a virtual table"):
        for statement in statements:
            text = statement.text
            flags = statement.sql.removesuffix(text)
            steps, is_kept = translator.translate(text, in_transaction=True) if needs_translator else (None, True)
            yield from _as_statements(steps or iter(()), flags)
            if tables_of_dump and verb_and_target(text) == ("delete from", "sqlite_sequence"):
                yield from _as_statements(_clear_counters(tables_of_dump), flags)
            elif is_kept:
                yield Statement(flags + spell_infinity(text))
        if needs_translator:
            yield from _as_statements(translator.finish(), flags)


def _writes_internals(text: str) -> bool:
    verb, name = verb_and_target(text)
    name = name.lower()
    return (verb, name) == ("pragma", "writable_schema") or (verb == "insert into" and name.startswith("sqlite_stat"))


def _clear_counters(tables: Sequence[str]) -> Iterator[Step]:
    """A dump expects an empty database, and would also clear the counters of the tables of earlier scripts."""
    yield from CREATE_SEQUENCES
    yield f"DELETE FROM sqlite_sequence WHERE name IN ({', '.join(map(apsw.format_sql_value, tables))})"


def _as_statements(steps: Iterator[Step], flags: str) -> Iterator[Statement]:
    for step in steps:
        if isinstance(step, str):
            yield Statement(flags + step)
            continue
        for placeholders, rows in batches(step.rows, _BATCH_BYTES):
            yield Statement(f"{flags}{step.insert}({placeholders})", [list(row) for row in rows])
