"""`check_determinism`, which runs the same commands under conditions that must not matter.

    repeat            a second instance in the same process
    other processes   other hash seeds, other random numbers, and a wall clock that is years ahead
    queries           queries in between, which must not change anything
    views             frozen views that are read while later commands are applied
    restore           after each command, snapshot the state and restore it into a new instance

The error reports the first difference and its likely cause. If runs in different processes differ, the cause is found
by changing one condition at a time.
"""

import itertools
import random
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from octopii.errors import reduce_exception
from octopii.state_machine import as_bytes, as_commands, create_state_machine
from octopii.testing.child_process import ProcessEnvironment, importable_name, run_in_child
from octopii.testing.runs import (
    Cause,
    DifferenceFound,
    Factory,
    RunResult,
    differing_bytes,
    format_call,
    format_outcome,
    format_short,
    run_commands,
    run_with_queries,
    run_with_restores,
    run_with_views,
)
from octopii.testing.strategies import generate_queries
from octopii.typed.machine import state_types

YEAR_SECONDS = 365.25 * 86_400

CLOCK_SHIFTS = (7 * YEAR_SECONDS + 12_345.678, 14 * YEAR_SECONDS + 54_321.987)
"""How far the wall clocks of other processes are ahead, in seconds."""

HASH_SEEDS = 4
"""Each takes a process, and has an even chance to give a set of two items another order."""

RunFunction = Callable[[Sequence[bytes]], RunResult]


class NotDeterministic(AssertionError):
    """Two runs of the same commands differed.

    `cause` is the likely cause. `position` is the index of the first command that differed, or None if only a query
    after the last command did. `command` is that command or query. `run` names the run that differed from the first
    one. `expected` and `found` are the two outcomes, or the bytes around the first difference between two states.
    """

    __reduce__ = reduce_exception

    def __init__(
        self,
        cause: Cause,
        what: str,
        *,
        run: str,
        position: int | None,
        command: bytes | None,
        expected: object,
        found: object,
    ) -> None:
        one, other = format_outcome(expected, command), format_outcome(found, command)
        super().__init__(f"{_with_cause(what, cause)}\n  expected: {one}\n  {run}: {other}")
        self.cause = cause
        self.run = run
        self.position = position
        self.command = command
        self.expected = expected
        self.found = found


def _with_cause(what: str, cause: Cause) -> str:
    return f"{what}\n  likely cause: {cause}: {cause.advice}"


def check_determinism(
    factory: Factory,
    commands: Sequence[bytes | str],
    *,
    queries: Sequence[bytes | str] | None = None,
    snapshot_every: int = 1,
    compare_snapshots: bool = True,
    other_processes: bool = True,
    hash_seeds: int = HASH_SEEDS,
) -> None:
    """Run `commands`, then `queries`, on state machines from `factory`. Raises `NotDeterministic` if runs differ.

    Text in `commands` and `queries` is encoded as UTF-8, as in a cluster. If the state machine rejects every command,
    there is nothing to compare, and a warning says so.

    The runs differ in their hash seeds, random numbers and system times. Some runs also make queries between the
    commands, read a frozen view late, or restore a snapshot after every command. By default, six child processes import
    your module, so a class of the main program needs `other_processes=False`.

    - `queries`: by default they are generated. They are the commands themselves or, for a typed state machine, its
      queries with values from the commands.
    - `snapshot_every`: number of commands between snapshots. A larger number saves time if the state is large.
    - `compare_snapshots`: False allows equal states to have different snapshots, for example if their order is not
      fixed. Then only results are compared.
    - `other_processes`: False skips the runs in child processes, which need a `factory` that can be imported by name (a
      class or a function at module level). Then hash order is not checked, and the reported cause is less exact.
    - `hash_seeds`: number of hash seeds to try, each in a child process. Each halves the risk to miss a loop over a set
      of two items. The default misses such a loop in one of 16 cases; `octopii check --run` tries twelve seeds.

    If a command takes, returns or stores a `datetime`, the check cannot fake `datetime.now()` for that command. It
    still notices if the command stores the current time, but not if it only uses today's date, or compares the time
    with a deadline.

    The check finds at once that a dict, or a list of mutable items, has a different order. The members of a cluster
    notice that only once the order affects a value or a result.

    Raises `ValueError` for a factory that cannot be imported, `TypeError` for an invalid command, `RuntimeError` if a
    child process fails, and what the state machine raises in `snapshot`, `restore` or `compact`.
    """
    if snapshot_every < 1:
        raise ValueError(f"snapshot_every must be at least 1, not {snapshot_every!r}")
    if hash_seeds < 1:
        raise ValueError(f"hash_seeds must be at least 1, not {hash_seeds!r}")
    if other_processes:
        importable_name(factory)
    if isinstance(commands, str | bytes):
        raise TypeError(f"commands must be a list of commands, not a single one: {format_short(commands)}")
    encoded_commands = [as_bytes(command) for command in commands]
    encoded_queries = (
        generate_queries(create_state_machine(factory), encoded_commands)
        if queries is None
        else as_commands(queries, "queries")
    )
    comparison = RunComparison(
        factory,
        encoded_commands,
        encoded_queries,
        snapshot_every=snapshot_every,
        compare_snapshots=compare_snapshots,
        hash_seeds=hash_seeds,
    )
    if (rejection := comparison.rejection_summary()) and not _in_hypothesis_test():
        warnings.warn(f"there was little to check: {rejection}", stacklevel=2)  # noqa: TID251  (in every release)
    comparison.check_all(other_processes=other_processes)


class RunComparison:
    """The first run, and the comparison of the others with it."""

    def __init__(
        self,
        factory: Factory,
        commands: Sequence[bytes],
        queries: Sequence[bytes],
        *,
        snapshot_every: int,
        compare_snapshots: bool,
        hash_seeds: int,
    ) -> None:
        self._factory = factory
        self._commands = commands
        self._queries = queries
        self._snapshot_every = snapshot_every
        self._compare_snapshots = compare_snapshots
        self._seeds = range(1, hash_seeds + 1)
        self._first_result = self._run_commands(commands)
        self._initial_differences: set[str] = set()

    def check_all(self, *, other_processes: bool) -> None:
        """Raise `NotDeterministic` for the first run that differs."""
        self.check_repeat(other_processes=other_processes)
        if other_processes:
            self.check_other_processes()
        self.check_queries()
        self.check_views()
        self.check_restore()

    def describe_initial_state(self) -> str:
        """Name the typed fields that the runs so far have begun with different values; empty if there are none."""
        names = ", ".join(sorted(self._initial_differences))
        return names and (
            f"the initial value of {names} differs between runs, so it would differ between nodes: use a constant in "
            "__init__ or as the default, and set the real value with a command. If nodes already run this class, first "
            "run octopii snapshot create --every-node, and see docs/troubleshooting.md"
        )

    def rejection_summary(self) -> str:
        """Return a description of the first error if the state machine rejected every command, or ""."""
        results = self._first_result.results
        if not results or any(kind != "CommandError" for kind, _ in results):
            return ""
        reason, first = results[0][1].decode(errors="replace"), format_call(self._commands[0])
        return f"the state machine rejected every command; the error of the first one, {first}, was: {reason}"

    def _run_commands(self, commands: Sequence[bytes]) -> RunResult:
        return run_commands(self._factory, commands, self._queries, snapshot_every=self._snapshot_every)

    def check_repeat(self, *, other_processes: bool) -> None:
        """Compare with a second instance in this process."""
        difference = self._difference(
            Cause.SHARED_STATE, self._first_result, self._run_commands, self._run_commands, "second instance"
        )
        if difference is None:
            return
        if other_processes:
            self._find_cause()
        else:
            with _seeded():
                first = self._run_commands(self._commands)
            with _seeded():
                second = self._run_commands(self._commands)
            if self._first_difference(first, second) is None:
                difference = self._difference(
                    Cause.RANDOM, self._first_result, self._run_commands, self._run_commands, "second instance"
                ) or difference  # fmt: skip
            else:
                difference.add_note(
                    "uuid4 and the wall clock look the same here; other_processes=True tells them apart"
                )
        raise difference

    def check_other_processes(self) -> None:
        """Compare with processes in which all conditions differ."""
        for seed, shift in zip(self._seeds, itertools.cycle(CLOCK_SHIFTS)):
            environment = ProcessEnvironment(seed, shift, seed)
            run = self._run_in(environment)
            difference = self._difference(Cause.PROCESS, self._first_result, self._run_commands, run, str(environment))
            if difference is not None:
                self._find_cause()
                raise difference
        self._check_datetime()

    def _check_datetime(self) -> None:
        """Look for `datetime.now()`, which follows the clock of a child only if that replaces the class.

        The replacement itself can change a result, or end the child. So a difference counts only between children
        that both have it, and only if they agree under the same clock.
        """
        plain = self._run_in(ProcessEnvironment(replaces_datetime=True))
        for shift in CLOCK_SHIFTS:
            environment = ProcessEnvironment(clock_shift=shift, replaces_datetime=True)
            run = self._run_in(environment)
            with suppress(RuntimeError):
                shifted = run(self._commands)
                if self._agree(shifted, self._first_result) or self._agree(shifted, base := plain(self._commands)):
                    continue
                difference = self._difference(Cause.WALL_CLOCK, base, plain, run, str(environment))
                if difference is not None and self._agree(base, plain(self._commands)):
                    raise difference

    def _run_in(self, environment: ProcessEnvironment) -> RunFunction:
        return lambda commands: run_in_child(
            self._factory, commands, self._queries, environment, snapshot_every=self._snapshot_every
        )

    def _find_cause(self) -> None:
        """Change one condition at a time, and raise the first difference that results."""
        self._check_datetime()
        plain = self._run_in(ProcessEnvironment())
        base = plain(self._commands)
        cases = [
            (Cause.PROCESS, ProcessEnvironment()),
            (Cause.WALL_CLOCK, ProcessEnvironment(clock_shift=CLOCK_SHIFTS[0])),
            (Cause.RANDOM, ProcessEnvironment(random_seed=1)),
            *((Cause.HASH_ORDER, ProcessEnvironment(hash_seed=seed)) for seed in self._seeds),
        ]
        for cause, environment in cases:
            difference = self._difference(cause, base, plain, self._run_in(environment), str(environment))
            if difference is not None:
                raise difference

    def check_queries(self) -> None:
        """Compare with a run that has queries in between."""
        if self._queries:
            self._compare(
                Cause.QUERY,
                lambda commands: run_with_queries(
                    self._factory, commands, self._queries, snapshot_every=self._snapshot_every
                ),
                "with queries in between",
            )

    def check_views(self) -> None:
        """Check that later commands do not change frozen views."""
        with self._as_not_deterministic("read later"):
            run_with_views(self._factory, self._commands, snapshot_every=self._snapshot_every)

    def check_restore(self) -> None:
        """Compare with a run that restores the state from snapshots."""
        self._compare(
            Cause.SNAPSHOT,
            lambda commands: run_with_restores(
                self._factory,
                commands,
                self._queries,
                snapshot_every=self._snapshot_every,
                same_bytes=self._compare_snapshots,
            ),
            "restored",
        )

    def _compare(self, cause: Cause, run: RunFunction, name: str) -> None:
        with self._as_not_deterministic(name):
            difference = self._difference(cause, self._first_result, self._run_commands, run, name)
        if difference is not None:
            raise difference

    # --- comparing ----------------------------------------------------------------------------------------------

    def _agree(self, one: RunResult, other: RunResult) -> bool:
        return (
            self._first_difference(one, other) is None
            and self._difference_at_the_end(Cause.PROCESS, one, other, "") is None
        )

    def _first_difference(self, one: RunResult, other: RunResult) -> int | None:
        """Return the index of the first command after which results or states differ."""
        for position in range(len(self._commands)):
            if one.results[position] != other.results[position]:
                return position
            if one.wakeups[position] != other.wakeups[position]:
                return position
            states = one.states[position], other.states[position]
            if self._compare_snapshots and None not in states and states[0] != states[1]:
                return position
        return None

    def _difference(
        self, cause: Cause, base: RunResult, run_base: RunFunction, run: RunFunction, name: str
    ) -> NotDeterministic | None:
        """Run the commands with `run`, and return the difference to `base`, which is the result of `run_base`."""
        other = run(self._commands)
        self._initial_differences.update(name for name, _ in other.initial.items() - base.initial.items())
        position = self._first_difference(base, other)
        if position is None:
            return self._difference_at_the_end(cause, base, other, name)
        command = self._commands[position]
        expected: object = base.results[position]
        found: object = other.results[position]
        what = f"command {position} ({format_call(command)}) had a different result"
        if expected == found and base.wakeups[position] != other.wakeups[position]:
            what = f"command {position} ({format_call(command)}) led to a different next_wakeup()"
            expected, found = base.wakeups[position], other.wakeups[position]
        elif expected == found:
            what = f"command {position} ({format_call(command)}) led to a different state"
            until = self._commands[: position + 1]
            expected, found = differing_bytes(run_base(until).snapshot, run(until).snapshot)
        return self._error(cause, what, name, position, command, (expected, found))

    def _difference_at_the_end(
        self, cause: Cause, base: RunResult, other: RunResult, name: str
    ) -> NotDeterministic | None:
        for query, expected, found in zip(self._queries, base.queries, other.queries):
            if expected != found:
                what = f"after the last command, query {format_call(query)} had a different result"
                return self._error(cause, what, name, None, query, (expected, found))
        if self._compare_snapshots and base.snapshot != other.snapshot:
            last = len(self._commands) - 1
            what = f"the states differ after the last command ({last})"
            position, command = (last, self._commands[last]) if last >= 0 else (None, None)
            return self._error(cause, what, name, position, command, differing_bytes(base.snapshot, other.snapshot))
        return None

    @contextmanager
    def _as_not_deterministic(self, name: str) -> Iterator[None]:
        """Convert a difference that a run found by itself into the error for users."""
        try:
            yield
        except DifferenceFound as fault:
            pair = fault.expected, fault.found
            raise self._error(fault.cause, fault.what, name, fault.position, fault.command, pair) from fault.__cause__

    def _error(
        self,
        cause: Cause,
        what: str,
        run: str,
        position: int | None,
        command: bytes | None,
        pair: tuple[object, object],
    ) -> NotDeterministic:
        """Return the error for users. Its text has no bytes of a typed state, because nobody could read them."""
        expected, found = pair
        error = NotDeterministic(
            cause, what, run=run, position=position, command=command, expected=expected, found=found
        )
        if isinstance(expected, bytes) and state_types(create_state_machine(self._factory)):
            error.args = (_with_cause(what, cause),)
        if note := self.describe_initial_state():
            error.add_note(note)
        return error


def _in_hypothesis_test() -> bool:
    """Whether hypothesis generates the commands. Then it is normal that some lists are rejected as a whole."""
    hypothesis = sys.modules.get("hypothesis")
    return hypothesis is not None and bool(hypothesis.currently_in_test_context())


@contextmanager
def _seeded() -> Iterator[None]:
    """Seed the random numbers of this process, and restore their state afterwards."""
    state = random.getstate()
    random.seed(0)
    try:
        yield
    finally:
        random.setstate(state)
