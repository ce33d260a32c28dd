"""Versions of a typed class, made from source text."""

import sys
import types

from octopii.state_machine import ClockDriver, SnapshotChunks

PRELUDE = """
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag, auto
from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, TypedDict, TypeVar
from uuid import UUID
from msgspec import UNSET, Meta, Struct, UnsetType, field as struct_field
from pydantic import BaseModel, Field, PrivateAttr, SecretStr
from octopii.typed import Replicated, TypedStateMachine, command, migrates
T = TypeVar("T")
"""

_prelude = compile(PRELUDE, "prelude", "exec")


def load(source):
    """Run source text as a module, and return its class `App`."""
    module = sys.modules["edited_app"] = types.ModuleType("edited_app")
    try:
        exec(_prelude, vars(module))
        exec(source, vars(module))
        module.App()  # this resolves the annotations
    finally:
        del sys.modules["edited_app"]
    return module.App


def edited(source, *pairs):
    """Replace texts, each of which has to occur."""
    for old, new in zip(pairs[::2], pairs[1::2], strict=True):
        assert old in source
        source = source.replace(old, new)
    return source


def written(state_machine):
    return memoryview(b"".join(SnapshotChunks(state_machine.snapshot())))


def written_by_1_0(state_machine):
    """Return a snapshot without shapes."""
    ClockDriver(state_machine).set_cluster_version(1, None)
    return written(state_machine)
