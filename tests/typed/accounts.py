"""Three versions of a class whose calls have an enum. Its state has none, so each reads the others' snapshots."""

from tests.typed.edits import edited, load

SOURCE = """
from octopii import query
class State(Enum):
    OPEN = auto()
    CLOSED = auto()
    pass
class App(TypedStateMachine, transactional=True):
    accounts: dict[str, str]
    @command
    def put(self, name: str, state: State) -> None:
        self.accounts[name] = state.name
    @command
    def close(self, name: str) -> State:
        self.accounts[name] = "CLOSED"
        return State.CLOSED
    @query
    def get(self, name: str) -> State | None:
        return State[self.accounts[name]] if name in self.accounts else None
    @query
    def count(self, state: State) -> int:
        return [*self.accounts.values()].count(state.name)
    @query
    def names(self) -> list[str]:
        return list(self.accounts)
"""
OLD = load(SOURCE)
EXTENDED = load(edited(SOURCE, "pass", "FROZEN = auto()", "state: State) -> None", "state: State, n: int = 0) -> None"))
RENUMBERED = load(edited(SOURCE, "    CLOSED =", "    FROZEN = auto()\n    CLOSED ="))


def closed(cls):
    return cls.close.result_type.CLOSED
