"""A class without transactions warns of a time that loses its zone, and of a member that becomes its plain value."""

from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from octopii.state_machine import ClockDriver
from octopii.typed.fields.values import DeclaredType
from tests.typed.edits import load

SOURCE = """
from enum import StrEnum
from math import nan
from zoneinfo import ZoneInfo

TOKYO = ZoneInfo("Asia/Tokyo")
LOCAL = datetime(2030, 1, 1, 9, tzinfo=TOKYO)

class Mark(Enum):
    BANNED = "banned"

class Text(StrEnum):
    BANNED = "banned"

class User(BaseModel, use_enum_values=True):
    mark: Mark | None = None

class Member(BaseModel):
    mark: Mark | None = None
    _seen: datetime | None = None

@dataclass
class Meeting:
    at: datetime
    zone: str = ""

class Slot(Struct, frozen=True):
    at: datetime

@dataclass
class LocalMeeting:
    at: datetime
    def __post_init__(self):
        self.at = self.at.astimezone(TOKYO)

class App(TypedStateMachine, transactional=False):
    held: dict[int, {hint}]

    @command
    def store(self) -> None:
        self.held[0] = {value}

    @command
    def check(self) -> bool:
        held = self.held[0]
        return {check}
"""


def store_twice(hint, value, check):
    """Store a value, and check what the state has kept of it."""
    app = load(SOURCE.format(hint=hint, value=value, check=check))()
    app.store()
    app.store()
    assert app.check()


@pytest.mark.parametrize(
    ("hint", "value", "stored"),
    [
        ("datetime | None", "LOCAL", "held"),
        ("list[datetime]", "[LOCAL]", "held[0]"),
        ("dict[datetime, int]", "{LOCAL: 1}", "min(held)"),
        ("Meeting", "Meeting(LOCAL)", "held.at"),
        ("Slot", "Slot(LOCAL)", "held.at"),
        ("Member", "Member(); self.held[0]._seen = LOCAL", "held._seen"),
    ],
)
def test_time_with_a_zone_warns_once(hint, value, stored, fresh_log):
    """It still becomes UTC."""
    store_twice(hint, value, f"{stored}.hour == 0")
    (text,) = fresh_log.messages
    assert text.startswith("App.held")
    assert "astimezone(UTC)" in text


@pytest.mark.parametrize(
    ("hint", "value", "check", "name"),
    [
        ("set[str]", "{Mark.BANNED}", "held == {'banned'}", "Mark"),
        ("frozenset[tuple[str, Mark]]", "frozenset({(Mark.BANNED,) * 2})", "min(held)[0] == 'banned'", "Mark"),
        ("User", "User(); self.held[0].mark = Mark.BANNED", "held.mark == 'banned'", "Mark"),
        ("set[str]", "{UUID(int=1)}", "held == {str(UUID(int=1))}", "UUID"),
    ],
)
def test_value_that_becomes_text_warns_once(hint, value, check, name, fresh_log):
    """It still becomes text."""
    store_twice(hint, value, check)
    (text,) = fresh_log.messages
    assert f"Declare the type as {name}" in text


@pytest.mark.parametrize(
    ("hint", "value", "check"),
    [
        ("Meeting", "Meeting(LOCAL.astimezone(UTC), TOKYO.key)", "held.at.astimezone(ZoneInfo(held.zone)).hour == 9"),
        ("set[Mark]", "{Mark.BANNED}", "Mark.BANNED in held"),
        ("set[str]", "{Mark.BANNED.value}", "Mark.BANNED.value in held"),
        ("Member", "Member(); self.held[0].mark = Mark.BANNED", "held.mark == Mark.BANNED"),
    ],
)
def test_remedy_keeps_the_value(hint, value, check, fresh_log):
    """The warning ends too."""
    store_twice(hint, value, check)
    assert not fresh_log.messages


@pytest.mark.parametrize(
    ("hint", "value", "check"),
    [
        ("datetime", "LOCAL.replace(tzinfo=ZoneInfo('UTC'))", "held.hour == 9"),
        ("datetime", "LOCAL.replace(tzinfo=None)", "held.hour == 9"),
        ("Member", "Member(); self.held[0]._seen = LOCAL.replace(tzinfo=ZoneInfo('UTC'))", "held._seen.hour == 9"),
        ("datetime", "datetime.fromisoformat('2030-01-01T09:00+09:00')", "held == LOCAL"),
        ("LocalMeeting", "LocalMeeting(LOCAL)", "held.at.hour == 9"),
        ("set[tuple[str, float]]", "{(Text.BANNED, nan)}", "min(held)[0] == Text.BANNED"),
        ("set[tuple[Mark, UUID, float]]", "{(Mark.BANNED, UUID(int=1), nan)}", "min(held)[0] is Mark.BANNED"),
        ("User", "User(mark=Mark.BANNED)", "held == User(mark=Mark.BANNED)"),
    ],
)
def test_harmless_conversion_gets_no_warning(hint, value, check, fresh_log):
    """The stored value behaves as it would in plain Python, or it was a timestamp with only an offset."""
    store_twice(hint, value, check)
    assert not fresh_log.messages


def test_replica_gets_the_warning():
    """So it appears in the log of the node, and in `octopii check --run`."""
    cls = load(SOURCE.format(hint="Meeting", value="Meeting(LOCAL)", check=True))
    texts = []
    ClockDriver(app := cls(), on_warning=texts.append)
    app.apply(cls.store.encode())
    assert texts[0].startswith("App.held (Meeting.at): a time with a ZoneInfo")


class Moment(datetime):
    pass


def outcome(convert, value):
    """Return all that tells the results of two conversions apart."""
    try:
        found = convert(value)
    except TypeError as error:
        return str(error)
    return repr(found), found.tzinfo is UTC, found is value


@pytest.mark.parametrize(
    "zone", [None, UTC, ZoneInfo("UTC"), timezone(timedelta(0), "Z"), timezone(timedelta(hours=2))]
)
def test_time_is_converted_as_by_the_codec(zone):
    """A naive time and one in UTC skip the codec. They are copied all the same, because `omit_defaults` can tell."""
    declared_type = DeclaredType(datetime, "App.at")
    for moment in (datetime.min, datetime.max, datetime(2030, 1, 1, fold=1), Moment(2030, 1, 1)):
        value = moment.replace(tzinfo=zone)
        assert outcome(declared_type.convert, value) == outcome(declared_type.by_codec, value)
