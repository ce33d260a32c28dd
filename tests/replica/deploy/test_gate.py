"""Which commands run, and which state crosses a switch."""

import time

import pytest

from octopii.machines import KvStateMachine
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.gate import ActiveProgram, LocalProgram, ProgramGate
from octopii.replica.apply.work import ApplyWork
from octopii.version import RECEIPTS_VERSION
from octopii.wire.entries import EntryPayload, NameProgram, ReplicatedTime, SetHold, SwitchProgram, encode_entry

HELD = ActiveProgram("a", 5, 30, "b")
HASHES = {"orders": 1}


def restored(program, active):
    """Return the gate of a node that has loaded a snapshot at entry 10."""
    gate = ProgramGate(lambda: HASHES)
    gate.local = LocalProgram(program, 1)
    gate.on_restored(active, 10, has_commands=False)
    return gate


def test_no_command_runs_during_a_hold():
    """Not even those of the active program, until the hold ends."""
    gate = restored("a", HELD)
    assert not gate.is_open
    assert not gate.admits(31)
    gate.apply(SetHold(5, 30, ""), 32, 7)
    assert gate.is_open


@pytest.mark.parametrize(
    "item",
    [
        SetHold(5, 0, "c"),
        SetHold(4, 30, ""),
        SwitchProgram(5, 20, 7, "b", 20),
        SwitchProgram(4, 30, 7, "b", 30),
        SwitchProgram(5, 30, 6, "b", 30),
    ],
)
def test_an_item_from_another_situation_has_no_effect(item):
    """The program, the hold or the term has changed since the item was decided."""
    gate = restored("a", HELD)
    gate.apply(item, 40, 7)
    assert (gate.standing.active, gate.standing.has_state) == (HELD, True)


@pytest.mark.parametrize(
    ("version", "term", "baselines"),
    [(RECEIPTS_VERSION, 7, [2]), (RECEIPTS_VERSION, 6, []), (RECEIPTS_VERSION - 1, 7, [])],
)
def test_a_switch_begins_a_baseline_only_if_it_takes_effect_in_a_cluster_with_receipts(version, term, baselines):
    """The entries are of term 7, so a switch that was decided in term 6 has no effect."""
    applier = Applier(KvStateMachine(), timer=time.monotonic)
    applier.state.built_in.version = version
    begun = []
    applier.state.writes.on_switched = begun.append
    for index, item in enumerate([NameProgram("a"), SwitchProgram(1, 0, term, "b", 1)], start=1):
        data = encode_entry(EntryPayload(ReplicatedTime(), [item]))
        applier.run(ApplyWork([Entry(7, index, EntryKind.NORMAL, data)], {}))
    assert begun == baselines


@pytest.mark.parametrize(
    ("missed", "hashes", "crosses"), [(21, HASHES, True), (20, HASHES, False), (21, {"orders": 2}, False)]
)
def test_only_the_agreed_state_at_the_base_crosses_a_switch(missed, hashes, crosses):
    """It has missed no command up to the base, and has the hashes of the majority."""
    gate = restored("b", ActiveProgram("a", 5))
    assert not gate.admits(missed)
    gate.apply(SwitchProgram(5, 0, 7, "b", 20, hashes), 40, 7)
    assert (gate.standing.active.name, gate.standing.has_state) == ("b", crosses)


def test_a_reader_of_the_log_leaves_out_what_an_effective_switch_cancels():
    """The base lies before the hold if the last active member stopped in between. A stale switch cancels nothing."""
    gate = restored("a", ActiveProgram("a", 5))
    items = [
        (SetHold(5, 0, "b"), 30, 6),
        (SwitchProgram(5, 0, 6, "b", 10), 31, 6),
        (SwitchProgram(5, 30, 7, "b", 20), 40, 7),
    ]
    assert gate.find_cancelled(items) == [range(21, 40)]


@pytest.mark.parametrize(("last_command", "counts"), [(20, True), (21, False)])
def test_a_replay_that_has_run_a_cancelled_command_does_not_count(last_command, counts):
    """Its caller may have repeated it since, and got another result."""
    gate = restored("c", ActiveProgram("a", 5))
    gate.local = LocalProgram("c", 1, replays_until=100)
    assert gate.admits(last_command)
    gate.apply(SwitchProgram(5, 0, 7, "b", 20), 40, 7, last_command=last_command)
    assert gate.standing.has_replayed == counts
