"""A pause and a halt, between nodes and clients of release 1.1 and of this release."""

from contextlib import suppress

import pytest

from octopii import BlockingClient, ClusterPaused, NoLeader, OutcomeUnknown, VersionNotActive
from octopii.machines import KvStateMachine
from tests.support.mixed_releases import python, releases, servers, start  # noqa: F401  (a fixture)

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

OLD_CLIENT = """
from octopii import BlockingClient, NotApplied, OutcomeUnknown
with BlockingClient({address!r}, timeout=1) as client:
    while True:
        try:
            client.propose(b"SET a 1")
        except (NotApplied, OutcomeUnknown) as error:
            if isinstance(error, NotApplied) and {words!r} in str(error):
                print(type(error).__name__)
                break
"""


def test_an_old_client_gets_the_base_classes(octopii_cluster, releases):  # noqa: F811
    """It ignores the details that it does not know."""

    class Fragile(KvStateMachine):
        def apply(self, command):
            raise MemoryError

    cluster = octopii_cluster(Fragile, nodes=1)
    old, address = releases["1.1"], cluster.addresses[1]
    cluster.client.kv.put("ready", "")
    cluster.client.pause_commands()
    assert python(old, OLD_CLIENT.format(address=address, words="paused")) == "Overloaded\n"
    cluster.client.resume_commands()
    assert python(old, OLD_CLIENT.format(address=address, words="has halted")) == "NotApplied\n"


def test_the_pause_of_an_old_node_has_its_own_exception(tmp_path, releases):  # noqa: F811
    """Release 1.1 names that limit already."""
    with servers(tmp_path / "nodes") as cluster, BlockingClient(cluster.cluster, timeout=60) as client:
        for node_id in (1, 2, 3):
            start(cluster, node_id, releases["1.1"])
        while True:  # a pause needs the cluster version that the members agree on after their start
            with suppress(VersionNotActive):
                client.pause_commands()
                break
        with pytest.raises(ClusterPaused):  # noqa: PT012
            while True:  # on a busy host, the timeout may pass while a try is on its way
                with suppress(NoLeader, OutcomeUnknown):
                    client.propose(b"1", timeout=1)
