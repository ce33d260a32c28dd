"""Runs in child processes with a chosen hash seed, wall clock and seed of random numbers."""

import datetime
import functools
import importlib
import itertools
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import xxhash

from octopii.testing.runs import Factory, RunResult, run_commands

CHILD_TIMEOUT = 60.0
"""Maximum time for a child process, in seconds."""

WALL_CLOCK_START = 1_600_000_000.0
"""Start of a child's wall clock, in UTC seconds, before it is shifted."""

WALL_CLOCK_STEP_NS = 1_000_000
"""Nanoseconds by which each reading advances a child's clock. It does not run otherwise, so runs are repeatable."""

_CHILD_PROGRAM = """
import gc
gc.disable()
from octopii.testing.child_process import run_for_parent
gc.freeze()
gc.enable()
run_for_parent()
"""
"""The garbage collector would scan the imported modules several times, also at exit."""


class ProcessEnvironment(msgspec.Struct, frozen=True, array_like=True):
    """Conditions of a child process: Python's hash seed, the shift of the wall clock in seconds, the random seed."""

    hash_seed: int = 0
    clock_shift: float = 0.0
    random_seed: int = 0
    replaces_datetime: bool = False
    """Whether `datetime.now` follows the wall clock too. That takes a subclass, which can break correct code."""

    def __str__(self) -> str:
        years = round(self.clock_shift / (365.25 * 86_400))
        return f"process with hash seed {self.hash_seed}, the clock {years} years ahead, random seed {self.random_seed}"


class RunRequest(msgspec.Struct, array_like=True):
    """The request to a child process."""

    module: str
    name: str
    environment: ProcessEnvironment
    commands: list[bytes]
    queries: list[bytes]
    snapshot_every: int


def importable_name(factory: Factory) -> tuple[str, str]:
    """Return module and name of a factory. Raises `ValueError` for one that a child process cannot import."""
    module, name = getattr(factory, "__module__", None), getattr(factory, "__qualname__", None)
    importable = isinstance(module, str) and isinstance(name, str) and module != "__main__" and "<" not in name
    if not importable:
        raise ValueError(
            f"{factory!r} cannot be imported by another process; pass a class or a function from module level, "
            "or other_processes=False"
        )
    return str(module), str(name)


def import_factory(module: str, name: str) -> Any:
    """Return the factory for a result of `importable_name`."""
    return functools.reduce(getattr, name.split("."), importlib.import_module(module))


def python_path() -> str:
    """Return the `PYTHONPATH` with which a child process imports what this one does."""
    return os.pathsep.join(entry or os.getcwd() for entry in sys.path)


def run_in_child(
    factory: Factory,
    commands: Sequence[bytes],
    queries: Sequence[bytes],
    environment: ProcessEnvironment,
    *,
    snapshot_every: int,
) -> RunResult:
    """Run all commands in a child process. Raises `RuntimeError`, with the child's output, if it fails."""
    request = RunRequest(*importable_name(factory), environment, [*commands], [*queries], snapshot_every)
    done = subprocess.run(
        [sys.executable, "-c", _CHILD_PROGRAM],
        input=msgspec.msgpack.encode(request),
        env={**os.environ, "PYTHONHASHSEED": str(environment.hash_seed), "PYTHONPATH": python_path()},
        capture_output=True,
        timeout=CHILD_TIMEOUT,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"the run in a child process failed:\n{done.stderr.decode(errors='replace')}")
    # The user's module may have printed something, so the result is what follows the last mark.
    return msgspec.msgpack.decode(done.stdout.rpartition(_output_marker(request))[2], type=RunResult)


def _output_marker(request: RunRequest) -> bytes:
    return b"\0result %b\0" % xxhash.xxh3_128_digest(msgspec.msgpack.encode(request))


def run_for_parent() -> None:
    """The main function of the child: read a request from stdin, write the result to stdout."""
    request = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=RunRequest)
    # This must come before the import of the user's module, which may use `from time import time`.
    _set_wall_clock(request.environment.clock_shift)
    if request.environment.replaces_datetime:
        datetime.datetime = _shifted_datetime()  # type: ignore[misc]
    _set_random_numbers(request.environment.random_seed)
    factory = import_factory(request.module, request.name)
    result = run_commands(factory, request.commands, request.queries, snapshot_every=request.snapshot_every)
    sys.stdout.flush()
    sys.stdout.buffer.write(_output_marker(request) + msgspec.msgpack.encode(result))


# --- environment ------------------------------------------------------------------------------------------------


def _set_wall_clock(shift: float) -> None:
    """Replace the standard library's clocks. C code that asks the operating system still gets the real time."""
    readings = itertools.count(int((WALL_CLOCK_START + shift) * 1e9), WALL_CLOCK_STEP_NS)
    for name in ("time", "monotonic", "perf_counter"):
        setattr(time, name, lambda: next(readings) / 1e9)
        setattr(time, f"{name}_ns", lambda: next(readings))
    for name in ("gmtime", "localtime", "ctime"):
        setattr(time, name, _default_to_now(getattr(time, name)))
    # `date.today` calls `time.time`, which has been replaced.


def _default_to_now(convert: Callable[[float], Any]) -> Callable[..., Any]:
    return lambda at=None: convert(time.time() if at is None else at)


def _shifted_datetime() -> type[datetime.datetime]:
    class ShiftedDatetime(datetime.datetime):
        @classmethod
        def now(cls, tz: datetime.tzinfo | None = None) -> Any:
            return cls.fromtimestamp(time.time(), tz)

        @classmethod
        def utcnow(cls) -> Any:
            return cls.fromtimestamp(time.time(), datetime.UTC).replace(tzinfo=None)

        @classmethod
        def today(cls) -> Any:
            return cls.fromtimestamp(time.time())

    return ShiftedDatetime


def _set_random_numbers(seed: int) -> None:
    """Derive all random numbers from `seed`: the `random` module, unseeded generators, and `os.urandom`."""
    random.seed(seed)
    system = random.Random(seed + 1)
    seed_generator = random.Random.seed

    def seed_from(self: random.Random, a: Any = None, version: int = 2) -> None:
        seed_generator(self, system.randbytes(32) if a is None else a, version)

    os.urandom = system.randbytes
    random._urandom = system.randbytes  # type: ignore[attr-defined]
    random.Random.seed = seed_from  # type: ignore[method-assign]
