"""A short run of the scenario with tables."""

import asyncio

import pytest

from tests.chaos.deploys.tables import tables


@pytest.mark.timeout(600)
@pytest.mark.heavy
@pytest.mark.xdist_group("mounts")
def test_class_with_tables_loses_nothing_under_kills_full_disks_and_deploys():
    """Each node, and the cluster that the archive restores, has what the callers were told."""
    said = []
    report = asyncio.run(tables(minutes=0, seed=1, say=said.append))
    text = "\n".join([report.text(), *said])
    assert report.passed, text
    assert report.events["holds after a pre-copy"] > 0, text
    assert report.events["compactions that have written rows"] > 0, text
    assert report.events["new scripts that have run"] > 0, text
    assert any(event.startswith("network faults") for event in report.events), text
    assert report.events["restores of the newest state"] == 1, text
