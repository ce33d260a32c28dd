"""Which digests become a checkpoint."""

from types import SimpleNamespace

import pytest

from octopii.raft import Entry, EntryKind
from octopii.replica.apply.work import DigestResult
from octopii.replica.apply.write_digests import StateDigests
from octopii.replica.cluster.catch_up import CatchUp
from octopii.replica.integrity.checkpointer import Checkpointer
from octopii.replica.integrity.suspects import Suspects
from tests.replica.parts import Parts


@pytest.mark.parametrize(("applied", "saved"), [(2, 0), (3, 3)], ids=["during the replay", "after it"])
def test_stop_saves_a_checkpoint_only_after_the_replay(applied, saved):
    """The process before has crashed, and may have answered all three entries of the log."""
    parts = Parts()
    parts.directory.store.append([Entry(index=index, term=1, kind=EntryKind.NORMAL, data=b"") for index in (1, 2, 3)])
    core = SimpleNamespace(node=parts.node, pipeline=parts.pipeline, writer=parts.writer)
    checkpointer = Checkpointer(core, CatchUp(parts.node, parts.pipeline), Suspects(parts.node))
    parts.pipeline.applied_index = applied
    assert checkpointer.begin_at_stop()
    checkpointer.on_digests(DigestResult(StateDigests(applied, 1)))
    assert checkpointer.index == saved
