"""The bytes of protocol version 1 do not change, and docs/internals/wire-format.md describes them correctly."""

import re
from pathlib import Path

import msgspec
import pytest

from octopii.wire.entries import (
    MAX_ADDRESS_CHARACTERS,
    MAX_COMMANDS_PER_BATCH,
    MAX_ITEMS_PER_ENTRY,
    MAX_TEXT_CHARACTERS,
    EntryItem,
)
from octopii.wire.frames import (
    MAGIC,
    MAX_HANDSHAKE_FRAME_BYTES,
    MAX_PREFACE_TEXT_BYTES,
    FrameType,
    Preface,
    encode_frame,
    encode_preface,
)
from octopii.wire.handshake import MAX_REFUSAL_CHARACTERS, RefusalKind
from octopii.wire.peer_messages import PeerMessage
from octopii.wire.peers import MAX_MESSAGES_PER_FRAME
from octopii.wire.requests import FailureKind, Reply, Request
from tests.wire.samples import DECODERS

HERE = Path(__file__).parent
GOLDEN = HERE / "format_v1.txt"
RELEASED = HERE / "format_1.0.txt"  # what 1.0 sends; it never changes
PAGE = (HERE.parent.parent / "docs" / "internals" / "wire-format.md").read_text()


def golden_lines() -> list[str]:
    """Return each encoded sample, one per line."""
    lines = [
        f"preface {encode_preface(Preface(text='x')).hex()}",
        f"frame {encode_frame(FrameType.REQUEST, b'payload').hex()}",
    ]
    for name, (encode, _, samples) in DECODERS.items():
        lines += [f"{name} {encode(sample).hex()}" for sample in samples]
    return lines


def test_version_1_is_what_it_was() -> None:
    """Every sample has the same bytes as before. Any change but a new last field needs a new version."""
    assert golden_lines() == GOLDEN.read_text().splitlines()


@pytest.mark.parametrize("name", list(DECODERS))
def test_bytes_of_version_1_are_understood(name: str) -> None:
    """The recorded bytes decode to the same values."""
    _, decode, samples = DECODERS[name]
    lines = [line.split() for line in GOLDEN.read_text().splitlines()]
    assert [decode(bytes.fromhex(line[1] if len(line) > 1 else "")) for line in lines if line[0] == name] == samples


def extends(new, old):
    """Whether a MessagePack value is the old one, except for further items at the ends of arrays."""
    if isinstance(new, list) and isinstance(old, list):
        return len(new) >= len(old) and all(map(extends, new, old))
    return msgspec.msgpack.encode(new) == msgspec.msgpack.encode(old)


def test_messages_of_1_0_keep_their_meaning_and_their_fields():
    """Each one that is encoded differently now decodes to its sample, which has only gained last fields."""
    for line in sorted(set(RELEASED.read_text().splitlines()) - set(golden_lines())):
        name, digits = line.split()
        assert name in DECODERS, line
        (encode, decode, samples), old = DECODERS[name], bytes.fromhex(digits)
        assert decode(old) in samples, line
        assert extends(msgspec.msgpack.decode(encode(decode(old))), msgspec.msgpack.decode(old)), line


def rows(title: str) -> dict[int, str]:
    """Return the numbered rows of all tables below a heading of the page."""
    section = PAGE.split(f" {title}\n", 1)[1].split("\n#", 1)[0]
    return {int(number): text for number, text in re.findall(r"^\| (\d+) \| ([^|]+)", section, re.MULTILINE)}


def test_the_page_names_every_frame_type() -> None:
    """The table of frame types is complete and correct."""
    assert {number: name.strip() for number, name in rows("Frames").items() if name.strip().isupper()} == {
        kind.value: kind.name for kind in FrameType
    }


@pytest.mark.parametrize(
    ("title", "union"), [("Requests", Request), ("Replies", Reply), ("Between nodes", PeerMessage)]
)
def test_the_page_has_a_row_for_every_tag(title: str, union: object) -> None:
    """The page describes every message."""
    assert set(rows(title)) == {member.__struct_config__.tag for member in union.__args__}  # type: ignore[attr-defined]


def test_the_page_names_every_number() -> None:
    """The page has the numbers of all refusals, failures and log items."""
    refusals = PAGE.split("refusal: `", 1)[1].split("\n\n", 1)[0]
    assert {int(number) for number in re.findall(r"\b(\d+) [a-z]", refusals)} == {kind.value for kind in RefusalKind}
    failures = PAGE.split("Failure kinds.", 1)[1].split("\n\n", 1)[0]
    assert {int(number) for number in re.findall(r"\b(\d+) [a-z]", failures)} == {kind.value for kind in FailureKind}
    items = PAGE.split("Items, by tag:", 1)[1].split(".", 1)[0]
    assert {int(number) for number in re.findall(r"\b(\d+) [a-z]", items)} == {
        member.__struct_config__.tag for member in EntryItem.__args__
    }


def test_the_page_states_the_limits() -> None:
    """The limits in the page are those of the program."""
    assert MAGIC.hex(" ") in PAGE
    limits = PAGE.split("## Limits", 1)[1]
    for number in (
        MAX_PREFACE_TEXT_BYTES,
        MAX_HANDSHAKE_FRAME_BYTES,
        MAX_COMMANDS_PER_BATCH,
        MAX_ITEMS_PER_ENTRY,
        MAX_MESSAGES_PER_FRAME,
        MAX_ADDRESS_CHARACTERS,
        MAX_TEXT_CHARACTERS,
        MAX_REFUSAL_CHARACTERS,
    ):
        assert f"{number:,} " in limits
