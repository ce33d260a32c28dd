"""Fixtures of the tests of typed state machines."""

import pytest

from octopii.typed import leniency


@pytest.fixture
def fresh_log(caplog):
    """Capture the log as in a new process, which has not yet given any of the warnings that appear once."""
    leniency._log_once.cache_clear()
    return caplog
