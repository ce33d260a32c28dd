"""Bugs of clusters with a member list: second clusters, inherited votes, and members that nobody wanted."""

from collections.abc import Callable
from typing import Any

import msgspec

from octopii.replica.cluster import admission
from octopii.wire.handshake import Admission
from tests.mutants.loading import load_tests
from tests.mutants.planting import Check, Mutant
from tests.mutants.replica import tests_of

JOINING_TESTS = load_tests("replica/cluster/test_joining.py")

Function = Callable[..., Any]


def take_silence_for_empty(right: Function) -> Function:
    """A listed node that does not answer counts as empty."""

    def wrong(joining: Any, address: str, reason: str) -> None:
        if not joining._identity.is_empty:
            right(joining, address, reason)
            return
        answer = msgspec.structs.replace(joining.question(), address=address, admission=Admission(is_free=True))
        joining.on_answer(address, answer)

    return wrong


def forget_other_clusters(right: Function) -> Function:
    """An empty node takes no notice of nodes with data."""
    return lambda joining, hello: None


def call_every_disk_free(right: Function) -> Function:
    """A node with data answers like an empty one."""

    def wrong(joining: Any, hello: Any) -> Any:
        answer = right(joining, hello)
        return msgspec.structs.replace(answer, admission=msgspec.structs.replace(answer.admission, is_free=True))

    return wrong


def ask_only_once(right: Function) -> Function:
    """One answer of each node is enough, however old."""
    return lambda joining: True


def hand_down_the_id(right: Function) -> Function:
    """An empty node gets the id of the member with its name."""

    def wrong(control: Any, hello: Any) -> Any:
        holders = control._holders(hello.address)
        if control._node.leadership.is_leader and holders and not hello.cluster_id and control._is_absent(holders[0]):
            return admission._Decision("", holders[0])
        return right(control, hello)

    return wrong


def admit_every_name(right: Function) -> Function:
    """Removed nodes, and nodes of other lists, get a seat."""
    return lambda control, hello, *, is_new: right(control, hello, is_new=False)


def call_everyone_absent(right: Function) -> Function:
    """A claim to a name shows that its member is gone."""
    return lambda control, node_id: True


def remove_the_predecessor_first(right: Function) -> Function:
    """The predecessor is removed as soon as there is a learner with its name."""

    def wrong(control: Any, learner: int, name: str) -> None:
        for holder in control._holders(name):
            if holder != learner:
                control._change([admission._removal(holder)], "")
        right(control, learner, name)

    return wrong


_JOINING = "octopii.replica.cluster.joining:Joining"
_CONTROL = "octopii.replica.cluster.admission:AdmissionControl"

MUTANTS = [
    Mutant("a silent node counts as empty", 20, f"{_JOINING}.on_no_answer", take_silence_for_empty, profile="scaling"),
    Mutant(
        "a cluster beside a node with data",
        20,
        f"{_JOINING}._note_cluster",
        forget_other_clusters,
        further=((f"{_JOINING}.answer", call_every_disk_free),),
        profile="scaling",
    ),
    Mutant("disks empty at different times", 20, f"{_JOINING}._were_empty_together", ask_only_once, profile="scaling"),
    Mutant("an empty disk inherits the id", 16, f"{_CONTROL}._decide", hand_down_the_id, profile="scaling"),
    Mutant("any name is admitted", 20, f"{_CONTROL}._refusal", admit_every_name, profile="scaling"),
    Mutant(
        "a claim to a name evicts its member",
        16,
        f"{_CONTROL}._is_absent",
        call_everyone_absent,
        further=((f"{_CONTROL}._complete", remove_the_predecessor_first),),
        profile="scaling",
    ),
]


def families() -> dict[str, dict[str, Check]]:
    """Return the checks that may catch a mutant."""
    return {"named": tests_of(JOINING_TESTS)}
