"""Where no type is declared, a value that would arrive as another one does not pass silently."""

import dataclasses
import datetime
import uuid
from decimal import Decimal
from typing import Any

import msgspec
import pytest

from octopii import ApplyFailed, TypedStateMachine, command, query


@dataclasses.dataclass
class Event:
    details: dict[str, Any]


class Plain(TypedStateMachine, transactional=False):
    count: int = 0

    @command
    def echo(self, event: Event, more: Any = ()) -> dict[str, Any]:
        return event.details

    @command
    def add(self) -> dict[str, Any]:
        self.count += 1
        return {"price": Decimal("1.5")}

    @query
    def get(self, key: Any = None) -> int:
        return self.count


class Transactional(Plain, transactional=True):
    pass


@pytest.mark.parametrize("value", [Decimal(1), datetime.datetime(2030, 1, 1), uuid.UUID(int=1), (1, 2), Event({})])
def test_an_argument_that_would_change_is_refused(value: Any) -> None:
    """The caller gets the error, before anything is sent."""
    cause = f"a {type(value).__name__} in it would arrive changed"
    with pytest.raises(TypeError, match=f"event: {cause}"):
        Transactional.echo.encode(Event({"a": [value]}))
    with pytest.raises(TypeError, match=f"key: {cause}"):
        Transactional.get.encode(value)


def test_other_classes_send_such_an_argument_and_warn_once(caplog) -> None:
    """Programs for release 1.0 pass tuples, and expect lists."""

    class Old(TypedStateMachine, transactional=False):
        @query
        def show(self, value: Any) -> str:
            return repr(value)

    for _ in range(2):
        assert Old.show.decode(Old().query(Old.show.encode({"at": (1, 2)}))) == "{'at': [1, 2]}"
    assert caplog.text.count("Old.show(): value: a tuple in it would arrive changed") == 1


def test_plain_values_and_logged_calls_pass() -> None:
    """A default is not the caller's to change, and a call in the log is applied as it was."""
    details = {"a": [1, 2.5, "x", b"y", None, {"at": datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)}]}
    assert Plain.echo.decode(Plain().apply(Transactional.echo.encode(Event(details)))) == details
    logged = msgspec.msgpack.encode(("echo", [Event({"a": Decimal(1)})]))
    assert Plain.echo.decode(Plain().apply(logged)) == {"a": "1"}


def test_a_result_that_would_change_undoes_a_transaction(octopii_cluster) -> None:
    """A unit test notices it, too."""
    client = octopii_cluster(Transactional, nodes=1).client
    with pytest.raises(ApplyFailed, match="a Decimal in it would arrive changed"):
        client.call(Transactional.add)
    assert client.call(Transactional.get) == 0
    with pytest.raises(TypeError, match="a Decimal in it"):
        Transactional().add()


def test_other_classes_keep_their_results_and_warn(octopii_cluster, caplog) -> None:
    """Their commands cannot be undone, and their logs have to replay to the same results."""
    assert octopii_cluster(Plain, nodes=1).client.call(Plain.add) == {"price": "1.5"}
    assert "the result of Plain.add(): a Decimal in it would arrive changed" in caplog.text
