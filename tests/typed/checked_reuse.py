"""Compares each restore that has kept records with a fresh load of the same snapshot."""

from unittest import mock

from octopii import TypedStateMachine
from octopii.machine_api.snapshot_options import RESTORE, RestoreOptions
from octopii.typed.tracking.nodes import children
from tests.typed.generated_types import describe


def _records(state_machine):
    if state_machine._tracker.is_version_1:
        return {}
    return {id(node._value): node._value for field in children(state_machine._tracker.root) for node in children(field)}


def load_ahead(standby, data):
    """Restore a snapshot as a standby does before the switch."""
    with RESTORE.given(standby.clock.octopii_environment, RestoreOptions(will_restore_again=True)):
        standby.restore(data)
    return standby


def checking_reuse(report):
    """Return a patch that calls `report` with the number of kept records, or with 0 if they give a wrong state."""
    restore = TypedStateMachine.restore

    def checked(self, data):
        before = _records(self)
        restore(self, data)
        if kept := len(before.keys() & _records(self).keys()):
            places = self._tracker.places
            is_equal = False
            try:
                restore(fresh := type(self)(), data)
                is_equal = describe(self) == describe(fresh)
            finally:  # a replica would survive an exception
                report(kept if is_equal else 0)
            self._tracker.places = places  # the comparison has taken a snapshot

    return mock.patch.object(TypedStateMachine, "restore", checked)
