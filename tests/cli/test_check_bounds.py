"""`octopii check` warns of a bound of pydantic that stored values can break, and its advice works."""

import json
from dataclasses import dataclass
from decimal import Decimal
from hashlib import sha256
from typing import Annotated

import pydantic
import pytest
from msgspec import Meta
from pydantic import AfterValidator, Field, NonNegativeInt, StringConstraints, TypeAdapter

from octopii import Replicated, TypedStateMachine, command
from octopii.testing import migrate_state
from tests.cli.processes import invoke

ROUNDED = AfterValidator(round)
Count = Annotated[int, Field(ge=0), ROUNDED]
Password = Annotated[
    str, Field(min_length=8, max_length=20), AfterValidator(lambda text: sha256(text.encode()).hexdigest())
]


def check(cls):
    """Return the warnings. They never make the check fail."""
    ran = invoke("check", f"{__name__}:{cls.__name__}", "--json")
    assert ran.returncode == 0, ran.stdout
    return json.loads(ran.stdout)["warnings"]


@dataclass
class Item:
    count: Count


@pydantic.dataclasses.dataclass
class ValidatedItem:
    count: Count


class Unchecked(Replicated):
    count: Count = 0
    counts: dict[str, list[Count]]
    code: Annotated[str, StringConstraints(max_length=2, to_lower=True)] = ""
    price: Annotated[Decimal, Field(ge=0), ROUNDED] = Decimal(0)
    items: list[Item]
    validated_items: list[ValidatedItem]
    checked: NonNegativeInt = 0


class Corrected(Replicated):
    count: Annotated[Count, Meta(ge=0)] = 0
    price: Annotated[Decimal, ROUNDED, Field(ge=0)] = Decimal(0)

    @command
    def store(self, count: int, price: Decimal) -> None:
        self.count = count
        self.price = price


class NotTransactional(TypedStateMachine, transactional=False):
    count: NonNegativeInt = 0


def test_each_field_with_an_unchecked_bound_gets_one_warning():
    warnings = check(Unchecked)
    assert [text.split()[0] for text in warnings] == [
        "Unchecked.count",
        "Unchecked.counts",
        "Unchecked.code",
        "Unchecked.price",
        "Item.count",
        "ValidatedItem.count",
    ]
    assert all("add a msgspec.Meta" in text for text in warnings)


def test_every_bound_is_unchecked_in_a_class_without_transactions():
    assert check(NotTransactional)[0].startswith("NotTransactional.count has a constraint of pydantic")


def test_following_the_advice_ends_the_warning():
    assert check(Corrected) == []


@pytest.mark.parametrize(("count", "price"), [(-1, 1), (1, -1)], ids=["Meta", "Decimal"])
def test_following_the_advice_enforces_the_bound(count, price):
    corrected = Corrected()
    with pytest.raises(TypeError, match=r"Corrected\.(count|price)"):
        corrected.store(count, Decimal(price))
    assert (corrected.count, corrected.price) == (0, 0)


# --- a validator that rightly leaves its bounds -----------------------------------------------------------------------


class Users(Replicated):
    passwords: list[Password]

    @command
    def add(self, hashed: str) -> None:
        self.passwords.append(hashed)


class UsersWithMeta(Users):
    passwords: list[Annotated[Password, Meta(min_length=64, max_length=64)]]


class UsersWithoutConstraint(Users):
    passwords: list[str]


@pytest.fixture
def hashed():
    return TypeAdapter(Password).validate_python("open sesame")


def test_a_hashed_password_is_stored_in_spite_of_the_warning(hashed):
    users = Users()
    users.add(hashed)
    assert users.passwords == [hashed]
    assert len(check(Users)) == 1


@pytest.mark.parametrize("corrected", [UsersWithMeta, UsersWithoutConstraint])
def test_a_hashed_password_gets_a_clean_check_without_a_migration(hashed, corrected):
    users = Users()
    users.add(hashed)
    assert migrate_state(corrected(), users).passwords == [hashed]
    assert check(corrected) == []
