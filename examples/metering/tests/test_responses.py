"""The errors that a healthy test cluster does not raise."""

import octopii
import pytest

from metering.responses import error_response


@pytest.mark.parametrize(
    ("error", "status", "retry_after"),
    [
        (octopii.ResultNotKept("private", was_rejected=False), 410, None),
        (octopii.TooLarge("private", size=2, limit=1), 413, None),
        (octopii.ApplyFailed("private", exception="KeyError"), 500, None),
        (octopii.NoLeader("private"), 503, "1"),
        (octopii.ClusterHalted("private"), 503, None),
        (octopii.Overloaded("private", limit="max_idempotency_keys", retry_after=7.5), 503, "8"),
        (octopii.OverloadTimeout("private"), 503, "1"),
        (octopii.CallTimeout("private"), 504, None),
        (octopii.MemoryFull("private"), 507, None),
    ],
)
def test_an_error_gets_its_status_and_hides_its_text(error, status, retry_after):
    response = error_response(error)
    assert (response.status_code, response.headers.get("Retry-After")) == (status, retry_after)
    assert b"private" not in response.body
