"""The trial of `octopii check --run`: generated calls, and then `check_determinism` with them.

It runs in a child process, because a call may never end. Values are small, and later calls use the keys that earlier
ones have stored, so that they get past the lookups at the beginning of a command.
"""

import contextlib
import datetime
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal
from uuid import UUID

import msgspec

from octopii.machine_api.wakeups import InvalidWakeup, require_wakeup
from octopii.state_machine import StateMachine, find_parts
from octopii.testing.child_process import import_factory, importable_name, python_path
from octopii.testing.clock import START_TIME
from octopii.testing.determinism import NotDeterministic, RunComparison
from octopii.testing.runs import Factory, StateMachineRunner, outcome
from octopii.testing.strategies import generate_calls, record_strategy, split_call
from octopii.typed import Method, typed_methods
from octopii.typed.calls.arguments import shown
from octopii.typed.commands import split_prefix
from octopii.typed.evolution.plain import decode_untyped
from octopii.typed.machine import state_types
from octopii.typed.tracking.pending import slots

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy

ROUNDS = 6
"""How often calls are generated anew, with the keys that the state has by then."""

CALLS_PER_METHOD = 20
"""Calls in one round, and values for each of their parameters."""

TRIES = 20
"""Combinations of these values that are tried for one call, until one succeeds."""

MAX_KEYS = 12
"""Stored keys of each type that calls use."""

MAX_NUMBER = 1000
"""Larger keys are not used as arguments, because a command may count up to one."""

HASH_SEEDS = 12
"""More than a unit test has time for."""

_HOOKS: Final = ("compact", "next_wakeup", "snapshot", "restore")

_SMALL_VALUES: Final[dict[type, list[Any]]] = {
    msgspec.inspect.StrType: ["a", "b", "c"],
    msgspec.inspect.IntType: [1, 2, 3, 0],
    msgspec.inspect.FloatType: [1.0, 2.5, 0.0],
    msgspec.inspect.DecimalType: [Decimal(0), Decimal(1), Decimal(-1), Decimal("2.50")],
    msgspec.inspect.UUIDType: [UUID(int=number, version=4) for number in range(4)],
    msgspec.inspect.DateTimeType: [
        datetime.datetime.fromtimestamp(START_TIME + days * 86_400, datetime.UTC) for days in (1, 400, -1)
    ],
    msgspec.inspect.TimeDeltaType: [datetime.timedelta(seconds=1), datetime.timedelta(days=1)],
    msgspec.inspect.AnyType: ["a", 1],
}


class Finding(msgspec.Struct, frozen=True):
    """One line of the child's output. A "step" says what it is about to do."""

    kind: Literal["problem", "warning", "step"]
    text: str


def run_trial(factory: Factory, *, timeout: float) -> list[Finding]:
    """Return the problems and warnings of a trial. It is a problem if that takes more than `timeout` seconds."""
    program = "from octopii.testing.trial import run_for_parent; run_for_parent()"
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryFile() as output:
        environment = {"PYTHONPATH": python_path(), "HYPOTHESIS_STORAGE_DIRECTORY": scratch, "TMPDIR": scratch}
        child = subprocess.Popen(
            [sys.executable, "-c", program, *importable_name(factory)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.DEVNULL,
            env=os.environ | environment,
            start_new_session=True,
        )
        try:
            code = child.wait(timeout)
            failure = f"the process ended with exit code {code}" if code else ""
        except subprocess.TimeoutExpired:
            failure = f"stopped after {timeout:g} s; end an endless loop, or raise --timeout"
        finally:
            _stop(child)
        output.seek(0)
        found = [msgspec.json.decode(line, type=Finding) for line in output if line.endswith(b"\n")]
    if failure:
        step = next((each.text for each in reversed(found) if each.kind == "step"), "importing the class")
        found.append(Finding("problem", f"{step}: {failure}"))
    return [each for each in found if each.kind != "step"]


def _stop(child: "subprocess.Popen[bytes]") -> None:
    """End a child that is still running, with the processes that it has started."""
    if child.poll() is None:
        if sys.platform == "win32":
            child.kill()
        else:
            os.killpg(child.pid, signal.SIGKILL)
        child.wait()


def run_for_parent() -> None:
    """The main function of the child: try the class that its arguments name, and write the findings to stdout."""
    with open(os.dup(1), "wb", buffering=0) as output:
        os.dup2(2, 1)  # the user's code may print
        warnings.simplefilter("ignore")

        def report(finding: Finding) -> None:
            text = finding.text.encode(errors="backslashreplace").decode()
            output.write(msgspec.json.encode(Finding(finding.kind, text)) + b"\n")

        _Trial(import_factory(*sys.argv[1:]), report).run()


class _Trial:
    def __init__(self, factory: Factory, report: Callable[[Finding], None]) -> None:
        self._factory, self._report = factory, report
        self._runner = StateMachineRunner(factory)
        self._runner.state_machine.clock.octopii_environment.on_warning = lambda text: self._once(text, "warning", text)
        self._methods = typed_methods(self._runner.state_machine)
        self._commands: list[bytes] = []
        self._queries: dict[str, bytes] = {}
        self._succeeded: set[str] = set()
        self._last_exceptions: dict[str, BaseException] = {}
        self._reported: set[str] = set()
        self._step = ""
        self._random = random.Random(0)

    def run(self) -> None:
        try:
            for number in range(ROUNDS):
                examples = {name: self._generate(name, number) for name in self._methods}
                names = [name for name in examples if examples[name]] * CALLS_PER_METHOD
                for name in self._random.sample(names, len(names)):
                    self._call(name, examples[name])
            for name in self._methods:
                if name not in self._succeeded:
                    text = f"{name}(): no generated call succeeded, so little of it was checked"
                    if error := self._last_exceptions.get(name):
                        text += f"; it raised {type(error).__name__}: {error}"
                    self._once(name, "warning", text)
            self._compare_runs()
        except InvalidWakeup as error:
            self._report(Finding("problem", str(error)))
        except Exception as error:  # noqa: BLE001  (such as one of the user's `compact`, `snapshot` or `restore`)
            self._report_exception(error)

    def _compare_runs(self) -> None:
        self._begin("comparing runs in several processes")
        queries = list(self._queries.values())
        comparison = RunComparison(
            self._factory, self._commands, queries, snapshot_every=1, compare_snapshots=True, hash_seeds=HASH_SEEDS
        )
        try:
            comparison.check_all(other_processes=True)
        except NotDeterministic as error:
            what = "the state" if error.command is None else self._describe(error.command)
            text = f"{what} is not deterministic; likely cause: {error.cause}: {error.cause.advice}"
            self._report(Finding("problem", comparison.describe_initial_state() or text))
        else:
            # The first command may have overwritten the difference. Such a class has always passed the check.
            if text := comparison.describe_initial_state():
                self._report(Finding("warning", text))

    def _report_exception(self, error: Exception) -> None:
        """Blame the method that a node calls by itself, if the traceback has one, or else the present step."""
        names = (frame.name for frame in traceback.extract_tb(error.__traceback__))
        origin = next((f"{name}()" for name in names if name in _HOOKS), self._step)
        self._once(origin, "problem", f"{origin} raised {type(error).__name__}: {error}")

    def _generate(self, name: str, seed: int) -> list[list[msgspec.Raw]]:
        """Return the arguments of some calls of a method; none, with a warning, if there are no values for it."""
        self._begin(f"generating arguments for {name}()")
        keys = _stored_keys(self._runner.state_machine)
        try:
            calls = generate_calls(
                self._methods[name], lambda info: _small(info, keys), count=CALLS_PER_METHOD, seed=seed
            )
        except Exception as error:  # noqa: BLE001  (the user's validators may raise anything)
            self._once(name, "warning", f"{name}() was not checked: {error.__context__ or error}")
            return []
        return [split_call(split_prefix(call)[1])[1] for call in calls]

    def _call(self, name: str, examples: list[list[msgspec.Raw]]) -> None:
        """Make one call. Its arguments have the declared types, so a `TypeError` is a mistake of the class."""

        def on_error(error: BaseException) -> None:
            self._last_exceptions[name] = error
            if isinstance(error, TypeError):
                self._once(name, "problem", f"{self._step}: {error}")

        method, runner = self._methods[name], self._runner
        if not method.is_query:
            self._begin("next_wakeup()")
            if (wakeup := runner.state_machine.next_wakeup()) != -math.inf:  # that value has always passed the check
                require_wakeup(wakeup)
            self._begin("compact()")
            try:
                runner.advance()
            except Exception as error:  # noqa: BLE001  (a node goes on after an exception of `compact` too)
                self._report_exception(error)
        for _ in range(TRIES):
            arguments = [self._random.choice(values) for values in zip(*examples)]
            call = method.prefix.encode() + msgspec.msgpack.encode((method.name, arguments))
            self._begin(self._describe(call))
            if method.is_query:
                kind, _text = outcome(runner.state_machine.query, call, on_error)
            else:
                kind, _text = runner.apply_here(call, [], on_error)
            if kind == "result":
                self._succeeded.add(name)
                break
        if method.is_query:
            self._queries[name] = call
        else:
            self._commands.append(call)

    def _describe(self, encoded: bytes) -> str:
        prefix, call = split_prefix(encoded)
        name, values = decode_untyped(call)
        method: Method[..., Any] = self._methods[prefix + name]
        arguments = ", ".join(f"{key}={shown(value)}" for key, value in zip(method.parameters, values))
        return f"{prefix}{name}({arguments})"

    def _begin(self, step: str) -> None:
        self._step = step
        self._report(Finding("step", step))

    def _once(self, subject: str, kind: Literal["problem", "warning"], text: str) -> None:
        if subject not in self._reported:
            self._reported.add(subject)
            self._report(Finding(kind, text))


def _stored_keys(state_machine: StateMachine) -> list[Any]:
    """Return the keys of the dicts in the state, at any depth."""
    values = [getattr(part, name) for _, part in find_parts(state_machine) for name in state_types(part)]
    keys: dict[Any, None] = {}
    for value in values:  # it grows
        if isinstance(value, dict):
            keys |= dict.fromkeys(key for key in value if type(key) is not int or abs(key) < MAX_NUMBER)
        values += [item for _, item in slots(value)]
    return list(keys)


def _small(info: Any, keys: list[Any]) -> "SearchStrategy[Any] | None":
    """Return a strategy of a few values and the stored keys, as far as they fit the type; None if there are none."""
    from hypothesis import strategies as st

    if not all(field.required for field in getattr(info, "fields", ())):  # most records keep their defaults
        fewer = msgspec.structs.replace(info, fields=tuple(field for field in info.fields if field.required))
        return _mostly(*(record_strategy(each, lambda inner: _small(inner, keys)) for each in (fewer, info)))
    small = _SMALL_VALUES.get(type(info), [])
    stored = [key for key in keys if small and type(key) is type(small[0])]
    stored, small = ([value for value in group if _fits(value, info)] for group in (stored[-MAX_KEYS:], small))
    if not stored and not small:
        return None
    return _mostly(st.sampled_from(stored or small), st.sampled_from(small or stored))


def _mostly(usual: "SearchStrategy[Any]", rare: "SearchStrategy[Any]") -> "SearchStrategy[Any]":
    from hypothesis import strategies as st

    return st.sampled_from([usual, usual, usual, rare]).flatmap(lambda chosen: chosen)


def _fits(value: Any, info: msgspec.inspect.Type) -> bool:
    """Whether a value meets the constraints of a type, which have the names that `msgspec.Meta` gives them."""
    with contextlib.suppress(msgspec.ValidationError):
        msgspec.convert(value, Annotated[type(value), msgspec.Meta(**msgspec.structs.asdict(info))])
        return True
    return False
