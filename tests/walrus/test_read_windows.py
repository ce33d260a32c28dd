"""The reader decodes a block in parts, which may end anywhere."""

from octopii.walrus import Log, NoFsync
from octopii.walrus.segments import SegmentStore
from tests.releases.programs import read_log
from tests.releases.stored import unpack_for_use


def test_a_part_may_end_in_the_padding_of_a_fragment(tmp_path, monkeypatch):
    """The next part begins at the next fragment, so an intact block is not searched like a corrupt one."""
    monkeypatch.delattr(SegmentStore, "read_intact")
    entries = [bytes(size) for size in (5001, 20_003, 3)]
    with Log(tmp_path, fsync_schedule=NoFsync()) as log:
        for entry in entries:
            log.append_for_topic("topic", entry)
        assert [log.read_next("topic", True).data for _ in entries] == entries


def test_a_block_of_format_1_is_decoded_to_its_end(tmp_path, monkeypatch):
    """Its slot does not say whether a later part replaces an entry."""
    monkeypatch.setattr("octopii.walrus.reader._WINDOW_BYTES", 48)
    monkeypatch.setattr("octopii.migration.old_log.READ_BYTES", 1)
    values = unpack_for_use("0.1", "log", "stopped", tmp_path)
    with Log(tmp_path / "log") as log:
        assert read_log(log) == values
