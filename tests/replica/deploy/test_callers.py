"""A standby passes calls on with the description of their caller's types."""

from octopii.client.api.routing import Router
from octopii.typed.classes import describe_classes
from tests.replica.calls.raw_requests import open_session, propose
from tests.replica.deploy.rollouts import restart, states
from tests.replica.deploys import outcome, running
from tests.typed.orders import NEW, OLD, order_class


def test_the_active_program_refuses_what_only_the_standby_knows():
    """The calls are encoded as those of the standby's own application are."""
    cluster = running(OLD, OLD, OLD, code="a", rolling_deploys=True)
    cluster.world.run_until(lambda: set(states(cluster)) == {"active"}, what="the log names the program")
    assert restart(cluster, 3, "b", NEW)
    assert states(cluster) == ["active", "active", "standby"]
    router = Router(describe_classes(NEW()))

    def call(method, *arguments):
        return router.find(method) + method.encode(*arguments)

    calls = call(NEW.order, 1, 0, 5), call(NEW.put, order_class(NEW)(2, "fragile")), call(NEW.order, 3)
    parameter, field, _ = propose(cluster, cluster.nodes[3], open_session(cluster), 1, *calls)
    assert "no parameter tip" in parameter.text
    assert "no field Order.note" in field.text
    assert "no parameter skip" in outcome(cluster, call(NEW.listed, 1), at=3).result[0].text
    assert NEW.listed.decode(outcome(cluster, call(NEW.listed), at=3).result[0]) == [3]
