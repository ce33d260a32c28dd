"""`octopii call` takes plain text where a type has that form, and otherwise JSON."""

from dataclasses import dataclass
from datetime import date

import pydantic
import pytest

from octopii import ConfigError, Replicated, command
from octopii.cli.typed_calls import parse_arguments

FENCED = '```json\n{"name": "tea"}\n```'


@dataclass
class Item:
    name: str


class Model(pydantic.BaseModel):
    name: str


class Shop(Replicated):
    @command
    def take(
        self,
        item: Item | None = None,
        model: Model | None = None,
        tags: list[str] | None = None,
        either: str | list[str] = "",
        text: str = "",
        day: date | None = None,
    ) -> None:
        pass


@pytest.mark.parametrize("name", ["item", "model", "tags"])
@pytest.mark.parametrize("text", [FENCED, "// comment\n{}", '{"name":', "{'name': 'tea'}", "tea", ""])
def test_argument_that_is_not_json_is_called_so(name, text):
    with pytest.raises(ConfigError, match="it is not valid JSON"):
        parse_arguments(Shop.take, [f"{name}={text}"])


@pytest.mark.parametrize("name", ["text", "either"])
@pytest.mark.parametrize("text", [FENCED, "[draft", ""])
def test_str_takes_any_text(name, text):
    assert parse_arguments(Shop.take, [f"{name}={text}"]) == {name: text}


@pytest.mark.parametrize(("argument", "cause"), [("day=2027-13-01", "Invalid RFC3339"), ("item=[]", "got `array`")])
def test_other_mistake_keeps_its_cause(argument, cause):
    with pytest.raises(ConfigError, match=cause):
        parse_arguments(Shop.take, [argument])
