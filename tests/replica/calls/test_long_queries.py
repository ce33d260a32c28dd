"""A query that holds up commands for seconds costs its node the lead, so that commands go on. It still runs once."""

import pytest

from octopii.replica.apply.work import QueryWork
from octopii.wire.requests import Consistency
from tests.replica.calls.loaded_clusters import CHEAP, LoadedCluster, failures, seconds
from tests.support.sampling import sample

pytestmark = pytest.mark.slow

TIMEOUT = 90.0


class Reporting(LoadedCluster):
    """Has a few payments a second, and counts the runs of reports."""

    def __init__(self, *arguments, **changes):
        self.runs = 0
        super().__init__(*arguments, **changes)
        self.payer = self.client()
        self.payments = []

    def _spend(self, command):
        self.runs += command.startswith(b"count ")
        super()._spend(command)

    def report(self, client, cost, consistency=Consistency.LINEARIZABLE):
        return client.query(consistency, command=b"count %f" % cost, timeout=TIMEOUT)

    def wait(self, *reports):
        while not all(each.done for each in reports):
            self.payments.append(self.write(self.payer, CHEAP, timeout=TIMEOUT))
            for node in self.cluster.nodes.values():
                node.enter(lambda node=node: tell_caller(node.replica))
            self.world.run(0.3)
        assert not failures([*reports, *self.payments])


def tell_caller(replica):
    """Do for a slow query what the monitor of a real node does."""
    work = replica.core.pipeline.running
    if isinstance(work, QueryWork):
        replica.calls.queries.on_slow_query(work.token, [], 0, replica.clock.now, notifies=True)


@pytest.mark.parametrize("shares_client", sample([False, True], False))
@pytest.mark.parametrize("consistency", sample(Consistency, Consistency.LEASE))
def test_long_query_runs_once_and_commands_go_on(consistency, shares_client):
    """A client that also pays moves to the next leader meanwhile."""
    loaded = Reporting()
    report = loaded.report(loaded.payer if shares_client else loaded.client(), 8.0, consistency)
    loaded.wait(report)
    assert (loaded.runs, loaded.elections) == (1, 1)
    assert max(seconds(each) for each in loaded.payments if each.done) < 5


@pytest.mark.parametrize("cost", sample([8.0, 70.0], 8.0))
def test_long_command_causes_no_election(cost):
    """It takes as long on every member."""
    loaded = Reporting()
    loaded.wait(loaded.write(loaded.client(), cost, timeout=TIMEOUT))
    assert loaded.elections == 0
