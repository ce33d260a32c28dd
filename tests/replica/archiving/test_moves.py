"""A cluster continues at other addresses. It has moved, or it is a copy of a quiet cluster."""

import re

import pytest

from octopii.replica.archiving import uploader
from tests.replica.archiving.archived_cluster import Archived, add_generations
from tests.replica.cluster.member_lists import STAGING, restart_as


def move(archived, node_ids):
    """Restart all nodes, and give some of them new addresses."""
    nodes = archived.cluster.nodes
    addresses = {at: STAGING[at - 1] if at in node_ids else node.address for at, node in nodes.items()}
    for node in nodes.values():
        restart_as(node, addresses[node.id], peers={at: each for at, each in addresses.items() if at != node.id})
    archived.client = archived.cluster.client()


@pytest.mark.slow
def test_a_cluster_that_has_moved_continues_its_history(monkeypatch):
    """It has no warning, and a restore needs no option."""
    monkeypatch.setattr(uploader, "SURVEY_SECONDS", 2.0)
    archived = Archived()
    archived.write()
    move(archived, {1, 2, 3})
    archived.write()
    archived.world.run(8.0)
    assert not archived.warnings
    assert archived.restored() == archived.names


@pytest.mark.slow_variants
@pytest.mark.parametrize("members", [1, 3])
def test_a_restore_names_the_last_state_at_the_old_addresses(members, capsys):
    """If the original has written nothing more, the archive cannot tell a copy from a cluster that has moved."""
    archived = Archived(members=members)
    archived.write()
    before = archived.names
    move(archived, {1, 2, 3})
    add_generations(archived, 5)
    if members > 1:
        archived.cluster.leader.kill()  # its successor has moved too, but must not name a later entry
    archived.write()
    archived.restored()
    (until,) = re.findall(r"other addresses.*--until (\d+)", capsys.readouterr().err)
    assert archived.restored(int(until)) == before


def test_a_restore_is_silent_if_a_member_has_kept_its_address(capsys):
    """Only a cluster that shares no address with its log may be a copy."""
    archived = Archived()
    archived.write()
    move(archived, {1, 2})
    archived.write()
    archived.restored()
    assert capsys.readouterr().err == ""


def test_a_move_is_recorded_although_the_first_writes_fail(capsys):
    """The leader repeats the note like any upload."""
    archived = Archived(members=1)
    archived.write()
    archived.store.broken = {"write"}
    move(archived, {1})
    archived.world.run(5.0)
    archived.store.broken = set()
    archived.write()
    archived.restored()
    assert "other addresses" in capsys.readouterr().err


def test_a_move_is_recorded_although_the_original_has_restarted(capsys):
    """The original has archived the empty entry of its new term, and the copy has the same entry."""
    archived = Archived(members=1)
    archived.write()
    volumes = archived.save_volumes()
    archived.put_back(volumes)
    archived.world.run(1.0)
    (node,) = volumes
    node.address = STAGING[0]
    node.config = node.config.replace(bind_addr=node.address)
    archived.put_back(volumes)
    archived.write()
    archived.restored()
    assert "other addresses" in capsys.readouterr().err
