"""Typed classes for `check_determinism`. Other processes import them from here, so the module imports little."""

import datetime as module
import pickle  # noqa: TID251  (users may)
from dataclasses import dataclass, field
from datetime import UTC, datetime
from uuid import UUID, uuid4

from octopii import TypedStateMachine, command


@dataclass
class Visit:
    at: datetime
    id: UUID = field(default_factory=uuid4)


class Visits(TypedStateMachine, transactional=True):
    """`note` is correct, and `note_with_any_id` is not."""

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


class Greeter(TypedStateMachine, transactional=True):
    """Loops over a set comprehension."""

    greeted: list[str]

    @command
    def greet(self, names: list[str]) -> None:
        for name in {name.lower() for name in names}:
            self.greeted.append(name)
