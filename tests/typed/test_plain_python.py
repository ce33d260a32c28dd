"""Typed state behaves as a plain object does, under random programs with failures, queries, snapshots and restores."""

import contextlib
import copy
import os
import random
import re
import subprocess
import sys
import types
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path

import pytest
import xxhash

from octopii.errors import CommandError
from octopii.state_machine import SnapshotChunks
from octopii.typed import TypedStateMachine, command, query, snapshot
from octopii.typed.fields import views
from octopii.typed.tracking import commit, dicts, frozen, nodes, pending, sets
from octopii.typed.tracking.nodes import RECORDS, StateIsReadOnly, children
from tests.support.sampling import sample
from tests.typed import programs
from tests.typed.programs import FIELDS, Program, contents, describe

COMMANDS = 25


class Base(TypedStateMachine, transactional=False):
    @command
    def run(self, seed: int) -> str:
        return run(Program(seed, self, self.declared(), is_model=False), self.fail)

    @command
    def fail(self, program: None) -> None:
        for _ in range(3):
            program.step()
        raise CommandError("nested")

    @query
    def meddle(self, seed: int) -> None:
        program = Program(seed, self, self.declared(), is_model=False)
        for _ in range(5):
            with contextlib.suppress(StateIsReadOnly):
                program.step()


def run(program, fail=None):
    for _ in range(program.rng.randrange(1, 8)):
        program.step()
        if program.rng.random() < 0.25 and fail and program.state.undoes:
            with contextlib.suppress(CommandError):  # the model leaves this out
                fail(Program(len(program.log), program.state, program.fields, is_model=False))
    if program.rng.random() < 0.25:
        raise CommandError(repr(program.log))
    return repr(program.log)


class Forgetful(dict):
    """A memo with which `deepcopy` makes two objects of one that occurs twice."""

    def __setitem__(self, key, value):
        pass


def has_shared_object(values):
    waiting, seen = list(values), set()
    while waiting:
        value = waiting.pop()
        parts = contents(value)
        if isinstance(value, set | bytearray) or (parts is not None and not isinstance(value, tuple | programs.Sealed)):
            if id(value) in seen:
                return True
            seen.add(id(value))
        waiting += parts or ()
    return False


def outcome(function, *arguments):
    try:
        return "returned", function(*arguments)
    except CommandError as error:
        return "rejected", str(error)
    except TypeError as error:
        if "two places" not in str(error):
            raise
        return "shared", ""


def expect(model, seed, fields, transactional):
    """Run a command on the model, and return its outcome."""
    before = copy.deepcopy(vars(model))
    result = outcome(run, Program(seed, model, fields, is_model=True))
    if transactional and result[0] == "returned" and has_shared_object(vars(model).values()):
        result = "shared", ""
    is_undone = transactional and result[0] != "returned"
    vars(model).update(before if is_undone else copy.deepcopy(vars(model), Forgetful()))
    return result


def reported(state_machine):
    return {
        key: value % 2**64
        for key, value in state_machine.clock.octopii_environment.effects.sums.items()
        if value % 2**64
    }


def compare(seed):
    """Compare one random class with its model. Returns everything that has to be equal on all nodes."""
    rng, transactional = random.Random(seed), seed % 3 > 0
    fields = dict(rng.sample(list(FIELDS.items()), rng.randint(1, 3)))
    transactional = transactional and "bits" not in fields
    model = types.SimpleNamespace()
    vars(model).update({name: Program(seed, None, {}, is_model=True).make(hint) for name, hint in fields.items()})
    body = {"__annotations__": fields, "declared": lambda _: fields, "undoes": transactional}
    cls = type(Base)("Random", (Base,), body | copy.deepcopy(vars(model)), transactional=transactional)

    def look(state):
        return [describe(getattr(state, name)) for name in fields]

    live, unread = cls(), []
    live.clock.octopii_environment.effects.sums = {}
    for number in range(seed * COMMANDS, (seed + 1) * COMMANDS):
        found = outcome(lambda call: cls.run.decode(live.apply(call)), cls.run.encode(number))
        assert found == expect(model, number, fields, transactional), f"seed {seed}"
        if rng.random() < 0.3:
            live.query(cls.meddle.encode(-number))
        assert look(live) == look(model), f"seed {seed}: {found}"
        if rng.random() < 0.15:
            unread.append((look(model), [], iter(SnapshotChunks(live.snapshot()))))
        if rng.random() < 0.08:
            live.restore(memoryview(b"".join(SnapshotChunks(live.snapshot()))))
        for _, pieces, source in unread:
            pieces.append(next(source, b""))
    for expected, pieces, source in unread:
        restored = cls()
        restored.restore(memoryview(b"".join([*pieces, *source])))
        assert look(restored) == expected, f"seed {seed}"

    # Another way to the same state reports the same writes.
    direct = cls()
    direct.clock.octopii_environment.effects.sums = {}
    direct._as_command(lambda _: [setattr(direct, name, copy.deepcopy(getattr(live, name))) for name in fields], None)
    assert reported(direct) == reported(live), f"seed {seed}"
    tree = [live._tracker.root]
    for node in tree:
        tree += children(node)
    assert {id(node) for node in list(RECORDS.values()) if node._tracker is live._tracker} <= set(map(id, tree))
    return sorted(reported(live).items()), b"".join(SnapshotChunks(live.snapshot()))


@pytest.fixture(params=["usual limits", "small limits"])
def first_seed(request, monkeypatch):
    if request.param == "usual limits":
        return 0
    monkeypatch.setattr(views, "LARGE_CONTAINER_ITEMS", 3)
    monkeypatch.setattr(views, "MAX_BLOCK_ITEMS", 2)
    monkeypatch.setattr(sets, "MIN_INDEXED_ITEMS", 2)
    monkeypatch.setattr("octopii.typed.tracking.nodes.HASH_STEP_ITEMS", 2)
    monkeypatch.setattr(dicts, "MIN_ORDER_KEYS", 0)
    monkeypatch.setattr(snapshot, "TARGET_BLOCK_BYTES", 3)
    return 100_000


@pytest.mark.slow
@pytest.mark.parametrize("seeds", sample([20, 60, 5000], 20, integration=[60]))
def test_state_behaves_as_plain_python(first_seed, seeds):
    """Results, state and old snapshots equal those of the model, and the hash of writes depends only on the state."""
    for seed in range(first_seed, first_seed + seeds):
        compare(seed)


@pytest.mark.heavy
@pytest.mark.usefixtures("first_seed")  # for its limits
def test_state_equals_the_model_with_new_seeds(sweep):
    """The same for programs that no test has tried before."""
    sweep(compare)


FAULTS = {
    "new values are not copied when the command ends": (commit.Commit, "convert", lambda _, value, *rest: value),
    "an undo leaves keys at the end": (dicts.DictNode, "_restore_order", lambda *_: None),
    "a nested command keeps its changes to new values": (pending.Savepoints, "save", lambda *_: []),
    "snapshots read the present values": (frozen.FrozenTree, "resolve", lambda _, value: value),
    "the hash of a container ignores its items": (nodes.Node, "_compute_hash", lambda _: 0),
    "removed values stay registered": (commit, "detach", lambda *_: None),
}


@pytest.mark.slow_variants
@pytest.mark.parametrize("fault", FAULTS)
def test_the_comparison_finds_known_faults(fault, monkeypatch):
    """With each of these bugs, some program differs from its model."""
    monkeypatch.setattr(*FAULTS[fault])
    with pytest.raises(AssertionError):
        list(map(compare, range(120)))


def test_a_nested_command_restores_the_very_keys():
    """In this program, it replaces the key 2.0 of a new dict with the equal key 2, and then fails."""
    compare(4904)


@pytest.mark.integration
def test_all_hash_seeds_give_the_same_snapshots_and_digests():
    """Processes with different hash seeds agree byte for byte."""
    root = Path(__file__).parents[2]
    line = [sys.executable, "-m", "tests.typed.test_plain_python"]
    found = {subprocess.check_output(line, cwd=root, env=os.environ | {"PYTHONHASHSEED": seed}) for seed in "12"}
    assert len(found) == 1


@pytest.mark.parametrize("cls", [list, deque, dict, defaultdict, OrderedDict, Counter, set])
def test_the_programs_use_every_method(cls):
    """A method that a new Python adds has to be tried, because it may write."""
    text = " ".join(programs.EVERY + programs.SORTING + programs.OPERATIONS[cls])
    assert not [
        name
        for name in dir(cls)
        if name[0] != "_" and callable(getattr(cls, name)) and not re.search(rf"\b{name}\(", text)
    ]


if __name__ == "__main__":
    print(xxhash.xxh64_hexdigest(repr([compare(seed) for seed in range(200, 220)]).encode()))
