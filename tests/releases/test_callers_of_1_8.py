"""A client and a worker of release 1.8 whose records lack a field, and the jobs that this release has stored."""

import pytest

from tests.support.mixed_releases import python, releases  # noqa: F401  (a fixture)
from tests.typed.profiles import NEW, NEW_SOURCE, SOURCE, user

pytestmark = pytest.mark.integration

EDIT = """
import octopii
with octopii.BlockingClient({address!r}) as client:
    user = client.call(App.get, "eve")
    user.email = "second"
    try:
        client.call(App.save.options(idempotency_key="edit"), user)
    except octopii.CommandError as error:
        print(error)
"""


def test_client_of_1_8_can_write_a_record_back_once_it_has_the_new_field(octopii_cluster, releases):  # noqa: F811
    cluster = octopii_cluster(NEW, nodes=1)
    cluster.client.call(NEW.save, user(NEW, "eve", "first", True))
    edit = EDIT.format(address=cluster.leader.address)

    assert "save was undone, because it would reset User.is_blocked" in python(releases["1.8"], SOURCE + edit)
    assert cluster.client.call(NEW.get, "eve") == user(NEW, "eve", "first", True)
    assert python(releases["1.8"], NEW_SOURCE + edit) == ""
    assert cluster.client.call(NEW.get, "eve") == user(NEW, "eve", "second", True)
