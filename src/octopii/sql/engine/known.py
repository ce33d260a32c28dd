"""The statements of a class that have run on a connection. `Database.run_again` spares them the checks of their text.

A program repeats a few statements, and those checks cost more than SQLite's own work. A change of the schema leads to a
new connection, which knows nothing.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from msgspec import Struct

from octopii.sql.engine.restrictions import checks_parameters
from octopii.sql.messages import Parameters, Result

MAX_KNOWN_STATEMENTS = 256
"""Maximum statements that are known. The oldest one is forgotten first."""

MAX_KNOWN_CHARACTERS = 16 << 10
"""Maximum length of each."""

_DEFINITIONS: Final = "SELECT CAST(lower(sql) AS BLOB) FROM sqlite_schema WHERE sql IS NOT NULL"


class KnownStatement(Struct, frozen=True, gc=False):
    """What follows from the text of a statement and the schema. `word` is the first word of the text.

    apsw notices a surplus parameter too late if a comment follows the semicolon. For a text that may have one,
    `safe_length` is the length of a list of parameters that has fitted, or -1.
    """

    word: str
    columns: list[tuple[str, str | None]] | None
    changes_rows: bool
    checks_parameters: bool
    safe_length: int | None

    def may_have_surplus(self, sets: list[Parameters]) -> bool:
        """Whether a statement with a `safe_length` needs all checks for these parameters."""
        return any(not isinstance(each, dict) and len(each) != self.safe_length for each in sets)


class KnownStatements:
    """Those of one connection. `function_names` are those of the functions in Python that its class has defined."""

    def __init__(self, function_names: Iterable[str]) -> None:
        self._function_names = [name.encode().lower() for name in function_names]
        self._schema_may_call: bool | None = None  # None until the first statement is added
        self.by_text: Final[dict[str, KnownStatement]] = {}

    def add(
        self, sql: str, word: str, parameters: Parameters, result: Result, query: Callable[[str], list[Any]]
    ) -> None:
        """Remember a statement that has had this result for one set of parameters. `query` reads the schema."""
        if self._schema_may_call is None:
            self._schema_may_call = any(self._may_call(definition) for (definition,) in query(_DEFINITIONS))
        # `run_again` would leave a function more of the stack. Input that is nested deeply enough would then fail only
        # on a member that does not know the statement yet.
        if len(sql) > MAX_KNOWN_CHARACTERS or self._schema_may_call or self._may_call(sql.encode().lower()):
            return
        safe_length = None
        if ";" in sql.rstrip("; \n"):
            safe_length = -1 if isinstance(parameters, dict) else len(parameters)
        changes_rows = result.row_count >= 0
        self.by_text[sql] = KnownStatement(word, result.columns, changes_rows, checks_parameters(sql), safe_length)
        if len(self.by_text) > MAX_KNOWN_STATEMENTS:
            del self.by_text[next(iter(self.by_text))]

    def _may_call(self, lower_text: bytes) -> bool:
        return any(name in lower_text for name in self._function_names)
