"""A warning about something that an earlier release accepted does not fail a program whose warnings are errors."""

import pytest

from octopii.compat.deprecation import warn, warn_or_log
from octopii.state_machine import as_commands


@pytest.mark.usefixtures("warnings_reach_the_log")
def test_string_of_commands_is_logged(caplog):
    """Its characters still become commands."""
    assert as_commands("ab", "commands") == [b"a", b"b"]
    assert "RuntimeWarning: commands is a string" in caplog.text


@pytest.mark.usefixtures("warnings_reach_the_log")
def test_deprecation_is_logged_with_the_place_in_the_program(caplog):
    """The record points where the warning would."""
    warn("old", "use new")
    (record,) = caplog.records
    assert record.getMessage() == "DeprecationWarning: old is deprecated: use new"
    assert record.pathname == __file__


def test_warning_points_at_the_caller_of_the_helper():
    """Filters choose warnings by their module."""
    with pytest.warns(RuntimeWarning) as caught:
        warn_or_log("advice")
    assert caught[0].filename == __file__


def test_unexpected_warning_fails_a_test_of_this_suite():
    """Many tests rely on that to prove that nothing warns."""
    with pytest.raises(RuntimeWarning):
        warn_or_log("advice")
