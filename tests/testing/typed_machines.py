"""Typed classes for `check_determinism`. Other processes import them from here, so the module imports little."""

import datetime as module
import pickle  # noqa: TID251  (users may)
from dataclasses import dataclass, field
from datetime import UTC, datetime
from uuid import UUID, uuid4

from octopii import TypedStateMachine, command

FORMATS = {datetime: datetime.isoformat}


@dataclass
class Visit:
    at: datetime
    id: UUID = field(default_factory=uuid4)


class Visits(TypedStateMachine, transactional=True):
    """`note` and `show` are correct, and the other commands are not."""

    visits: list[Visit]
    first: module.datetime = datetime(2000, 1, 1, tzinfo=UTC)

    @command
    def note(self, since: datetime) -> datetime:
        assert isinstance(since, datetime)
        assert pickle.loads(pickle.dumps(since)) == since
        self.visits.append(Visit(datetime.fromtimestamp(self.clock.now(), UTC), UUID(int=1)))
        self.first = min(self.first, since)
        return self.visits[-1].at

    @command
    def note_with_any_id(self) -> None:
        self.visits.append(Visit(datetime.fromtimestamp(self.clock.now(), UTC)))

    @command
    def note_now(self) -> None:
        self.visits.append(Visit(datetime.now(UTC), UUID(int=1)))

    @command
    def show(self, at: datetime) -> str:
        return FORMATS.get(type(at), repr)(at)


class Greeter(TypedStateMachine, transactional=True):
    """Loops over a set that its source does not name."""

    greeted: list[str]

    @command
    def greet(self, names: list[str]) -> None:
        for name in dict.fromkeys(names).keys() - {"nobody": 1}.keys():
            self.greeted.append(name)
