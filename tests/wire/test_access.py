"""The roles of clients."""

from typing import get_args

import pytest

from octopii.errors import PermissionDenied
from octopii.wire.access import REQUIRED_ROLES, ClientRole, check_role, role_from_units
from octopii.wire.requests import Request
from tests.wire.samples import REQUESTS


def test_every_request_has_a_role() -> None:
    """Whoever adds a request decides who may make it."""
    assert set(REQUIRED_ROLES) == set(get_args(Request))


@pytest.mark.parametrize("role", ClientRole)
def test_a_role_includes_the_ones_before_it(role: ClientRole) -> None:
    """A client may make the requests of its own role and of lower ones. The error names the needed role."""
    for request in REQUESTS:
        error, needed = check_role(request, role, "client-web", lambda _: False), REQUIRED_ROLES[type(request)]
        if needed <= role:
            assert error is None
        else:
            assert isinstance(error, PermissionDenied)
            assert error.needed == needed.label
            assert f"client-web has the role {role.label}" in str(error)


@pytest.mark.parametrize(
    ("units", "role"),
    [
        ([], ClientRole.READ),
        (["admin", "Octopii:admin", "octopii:", "octopii:root"], ClientRole.READ),
        (["Sales", "octopii:write"], ClientRole.WRITE),
        (["octopii:admin", "octopii:read"], ClientRole.ADMIN),
    ],
)
def test_the_role_is_an_organizational_unit(units: list[str], role: ClientRole) -> None:
    """Other units do not count, and without a role a client may only read."""
    assert role_from_units(units) is role
