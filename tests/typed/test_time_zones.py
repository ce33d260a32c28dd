"""A time of day keeps a fixed offset in a call. If it would lose its zone, the sender gets an error."""

from dataclasses import dataclass
from datetime import UTC, time, timedelta, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from octopii import Replicated, TypedStateMachine, command, query, task
from octopii.state_machine import ClockDriver
from octopii.version import ZONED_TIMES_VERSION

LOST = "a time of day would arrive without its zone"
NINE_IN_BERLIN = time(9, tzinfo=ZoneInfo("Europe/Berlin"))


@dataclass
class Hours:
    opens: time


class HoursModel(BaseModel):
    opens: time


PLACES = [
    (time, lambda hour: hour),
    (time | None, lambda hour: hour),
    (list[time], lambda hour: [time(8), hour]),
    (set[time], lambda hour: {hour}),
    (dict[time, int], lambda hour: {hour: 1}),
    (tuple[Any, time], lambda hour: (1, hour)),
    (dict[str, Hours], lambda hour: {"monday": Hours(hour)}),
    (Hours, lambda hour: {"opens": hour}),
    (HoursModel, lambda hour: HoursModel(opens=hour)),
]


def shop_with(hint, result=None, base=Replicated, **keywords):
    class Shop(base, **keywords):
        @command
        def echo(self, value: hint) -> hint:
            return value

        @command
        def give(self) -> hint:
            return result

        @query
        def show(self) -> hint:
            return result

    return Shop


@pytest.mark.parametrize(("hint", "place"), PLACES)
def test_argument_that_would_lose_its_zone_is_refused(hint, place):
    shop = shop_with(hint)
    for call in (shop.echo.encode, shop().echo):
        with pytest.raises(TypeError, match=rf"echo\(\): value: {LOST}"):
            call(place(NINE_IN_BERLIN))


@pytest.mark.parametrize(("hint", "place"), PLACES)
def test_result_that_would_lose_its_zone_fails_the_call(hint, place):
    shop = shop_with(hint, place(NINE_IN_BERLIN))
    for call in (lambda: shop().apply(shop.give.encode()), lambda: shop().query(shop.show.encode()), shop().give):
        with pytest.raises(TypeError, match=LOST):
            call()


@pytest.mark.parametrize("zone", [None, UTC, ZoneInfo("UTC"), ZoneInfo("Etc/GMT-2"), timezone(timedelta(hours=2))])
def test_fixed_offset_arrives(zone):
    shop, hour = shop_with(time), time(9, tzinfo=zone)
    assert shop.echo.decode(shop().apply(shop.echo.encode(hour))).isoformat() == hour.isoformat()


def test_default_that_would_lose_its_zone_is_refused():
    class Shop(Replicated):
        @command
        def open_at(self, hour: time = NINE_IN_BERLIN) -> None: ...

    with pytest.raises(TypeError, match=LOST):
        Shop.open_at.encode()


def test_time_and_the_name_of_its_zone_arrive_apart():
    """That is the remedy of the error."""
    shop = shop_with(tuple[time, str])
    hour, name = shop().echo((NINE_IN_BERLIN.replace(tzinfo=None), NINE_IN_BERLIN.tzinfo.key))
    assert repr(hour.replace(tzinfo=ZoneInfo(name))) == repr(NINE_IN_BERLIN)


def test_class_without_transactions_only_warns(caplog):
    shop_with(time, None, TypedStateMachine, transactional=False).echo.encode(NINE_IN_BERLIN)
    assert LOST in caplog.text


def test_result_of_an_earlier_cluster_version_replays_without_its_zone():
    shop = shop_with(time, NINE_IN_BERLIN)
    state_machine = shop()
    ClockDriver(state_machine).set_cluster_version(ZONED_TIMES_VERSION - 1, None)
    assert shop.give.decode(state_machine.apply(shop.give.encode())).tzinfo is None


class tzlocal(tzinfo):  # noqa: N801
    """As dateutil's, on a host with daylight saving time."""

    def utcoffset(self, moment):
        return moment and timedelta(hours=1)


def test_zone_of_the_host_fails_no_command():
    """On a member whose host has no daylight saving time, it has an offset."""
    shop = shop_with(time, time(9, tzinfo=tzlocal()))
    assert shop.give.decode(shop().apply(shop.give.encode())) == time(9)


def test_zone_of_the_host_is_refused_in_an_argument():
    with pytest.raises(TypeError, match=LOST):
        shop_with(time).echo.encode(time(9, tzinfo=tzlocal()))


@task
def remind(hours: list[Hours]) -> None: ...


def test_argument_of_a_job_that_would_lose_its_zone_is_refused():
    class Shop(Replicated):
        @command
        def plan(self) -> None:
            remind.enqueue([Hours(NINE_IN_BERLIN)])

    with pytest.raises(TypeError, match=LOST):
        Shop().plan()
