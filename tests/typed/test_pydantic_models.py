"""Models of pydantic keep their values and constraints, and decoding runs no code of the user."""

import enum
import functools
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, HttpUrl, SecretStr

from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.pydantic_models import field_hints

T = TypeVar("T")
plain = msgspec.msgpack.encode


class User(BaseModel, extra="allow"):
    name: str = Field(alias="userName")
    password: Annotated[str, pydantic.AfterValidator(lambda text: f"hash({text})")] = Field(exclude=True)
    id: UUID = Field(default_factory=uuid4)
    age: Annotated[int, pydantic.PlainSerializer(lambda age: "secret")] = 0
    tags: set[int] = Field(default_factory=set)
    _token: UUID

    def model_post_init(self, context):
        self._token = uuid4()

    @functools.cached_property
    def initial(self):
        return self.name[0]


class Cat(BaseModel, frozen=True):
    name: str
    friend: "Cat | Dog | None" = None


class Dog(BaseModel, frozen=True):
    name: str


class Puppy(Dog, frozen=True):
    weeks: int


class Page(BaseModel, Generic[T]):
    items: list[T]


class Color(enum.Enum):
    RED = "red"


@pydantic.dataclasses.dataclass
class Basket:
    owner: Annotated[str, pydantic.AfterValidator(lambda text: f"{text}!")] = Field(min_length=1)
    items: list[int] = Field(default_factory=list)


def round_trip(hint, value):
    codec = Codec(hint, "field")
    return codec.decode(codec.encode(value))


def model_with(hint, **config):
    return pydantic.create_model("Holder", value=(hint, ...), __config__=config)


def test_a_model_comes_back_as_it_was_created():
    """Validators, factories and serializers do not run again; private, extra and unset fields survive."""
    user = User(userName="ada", password="x", tags={8, 1}, note=[1])
    assert user.initial == "a"
    found = round_trip(User, user)
    assert (found, found.password, found._token, list(found.tags)) == (user, "hash(x)", user._token, [1, 8])
    assert found.model_dump(exclude_unset=True, warnings="error") == {"name": "ada", "tags": {1, 8}, "note": [1]}
    found.age = 3
    assert list(found.model_copy().model_fields_set) == ["age", "name", "note", "password", "tags"]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (SecretStr | None, "x"),
        (set[HttpUrl], ["https://example.com", "http://example.com/a"]),
        (pydantic.IPvAnyAddress | None, "::1"),
        (Path, "a/b"),
        (pydantic.Json[list[int]], "[1]"),
        (pydantic.Base64Bytes, b"YQ=="),
        (pydantic.JsonValue, {"a": [1, None]}),
        (dict, {"a": 1}),
        (Color, "red"),
        (list[Cat | Dog], [Dog(name="a"), Cat(name="a", friend=Dog(name="b"))]),
        (list[Dog | Puppy | float], [Puppy(name="a", weeks=1), 1]),
        (frozenset[Dog], [Dog(name="b"), Dog(name="a")]),
        (Page[Dog], {"items": [{"name": "a"}]}),
        (pydantic.RootModel[list[int]], [1]),
        (tuple[Counter[str], OrderedDict[int, deque[int]], defaultdict[str, int]], ({"a": 1}, {1: [2]}, {})),
        (Basket, {"owner": "ada"}),
    ],
)
def test_fields_keep_their_values_and_classes(hint, value):
    """This holds for the types that only pydantic knows, too."""
    model = model_with(hint, use_enum_values=True)
    assert round_trip(model, model(value=value)) == model(value=value)


@pytest.mark.parametrize(
    ("hint", "good", "bad"),
    [
        (Annotated[int | None, Field(gt=0, ge=0)], 1, 0),
        (list[Annotated[float, Field(le=1)]], [1.0], [1.5]),
        (pydantic.conlist(int, max_length=1), [1], [1, 2]),
        (pydantic.constr(pattern="^a$"), "a", "a\n"),
        (pydantic.condecimal(gt=0, decimal_places=1) | None, Decimal("0.1"), Decimal("0.11")),
        (pydantic.confloat(multiple_of=0.1), 0.3, 0.35),
        (pydantic.condate(gt=date(2000, 1, 1)), date(2001, 1, 1), date(1999, 1, 1)),
        (pydantic.FiniteFloat, 1.0, float("inf")),
        (pydantic.UUID4, UUID(int=1, version=4), UUID(int=1)),
        (pydantic.AwareDatetime, datetime(2000, 1, 1, tzinfo=UTC), "2000-01-01T00:00:00"),
        (Annotated[SecretStr, Field(min_length=2)], SecretStr("ab"), SecretStr("a")),
        (HttpUrl, HttpUrl("https://example.com"), "ftp://example.com"),
        (str, "abc", "abcd"),
    ],
)
def test_constraints_hold_for_the_model_and_for_the_hint_of_its_field(hint, good, bad):
    """A value that bypassed validation is rejected."""
    model = model_with(hint, str_max_length=3)
    alone = field_hints(model)["value"]
    assert round_trip(model, model(value=good)).value == round_trip(alone, good) == good
    for declared, value in (model, model.model_construct(value=bad)), (alone, bad):
        with pytest.raises(msgspec.DecodeError):
            round_trip(declared, value)


def test_a_date_that_was_in_the_future_is_still_decoded():
    """A node replays its log at any later time."""
    assert Codec(model_with(pydantic.FutureDate), "").decode(plain({"value": "2000-01-01"})).value.year == 2000


def test_older_data_gets_only_constant_defaults():
    """A factory such as uuid4 would give each replica another value."""
    decode = Codec(User, "field").decode
    user = decode(plain({"name": "a", "password": "b", "id": UUID(int=1)}))
    assert (user.age, list(user.tags | {8, 1}), user.model_fields_set) == (0, [1, 8], {"name", "password", "id"})
    with pytest.raises(msgspec.DecodeError, match=r"User\.id.*constant default"):
        decode(plain({"name": "a", "password": "b"}))
    assert round_trip(Basket, {"owner": "ada!"}) == Basket("ada")
    with pytest.raises(msgspec.DecodeError, match="owner"):
        round_trip(Basket, {})


@pytest.mark.parametrize(
    ("hint", "value", "remedy"),
    [
        (Dog, Puppy(name="a", weeks=1), "declare a union"),
        (Dog | None, {"name": "a"}, "create a Dog"),
        (Dog, Dog(name="a").model_copy(update={"age": 1}), "annotate it"),
        (dict[str, Any], {"id": UUID(int=1)}, "declare the type"),
        (HttpUrl | str, "a", "use a single one"),
        (Counter[str] | dict[str, int], {}, "use a single one"),
    ],
)
def test_what_would_not_come_back_is_refused(hint, value, remedy):
    """The error names the remedy."""
    model = model_with(hint)
    with pytest.raises(TypeError, match=remedy):
        round_trip(model, model.model_construct(value=value))


def test_a_model_is_one_node_and_may_have_no_hints():
    """Hints cannot describe extra fields, private attributes or untyped values."""
    assert Codec(User, "field").types == [msgspec.inspect.CustomType(User)]
    assert field_hints(User) is field_hints(model_with(list[Any])) is None
