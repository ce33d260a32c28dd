"""Members that hash their rows and know the turn, without a cluster. This module also runs with release 1.4."""

from octopii.testing import ManualClock
from octopii.version import CLUSTER_VERSION
from tests.sql.member import Member

FUTURE = 7e9
"""A replicated time ahead of the host's clock, so that trials use it too."""


class Turn:
    """The locks of a cluster in which nobody has to wait."""

    lease = 0

    def holder(self, _kind, _name):
        return ""

    def is_held_by(self, _kind, _name, lease):
        return lease == self.lease

    def end_leases(self, _leases):
        pass


def _effects(member):
    """Up to release 1.8, they were called `writes`."""
    environment = member.environment
    return environment.effects if hasattr(environment, "effects") else environment.writes


def create_member(turn=None, cluster_version=CLUSTER_VERSION):
    """Return a member with an empty database."""
    member = Member()
    member.state_machine.use_clock(ManualClock(FUTURE))
    member.environment.cluster_version = cluster_version
    member.environment.locks = turn
    _effects(member).sums = {}
    return member


def apply(member, command):
    """Return what members compare: the result of a command, and the hash of all rows that were changed so far."""
    member.state_machine.clock.next_entry()
    return member.state_machine.apply(command), _effects(member).changed_rows


def replay(log, cluster_version):
    """Apply the `log` of a `Comparison` to a new member."""
    turn = Turn()
    member = create_member(turn, cluster_version)
    outcomes = []
    for lease, command in log:
        turn.lease = lease
        outcomes.append(apply(member, command))
    return outcomes
