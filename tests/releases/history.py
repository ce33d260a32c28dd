"""What becomes of a test that needs the git history where there is none."""

import os

import pytest

from tests.releases.commits import MissingHistory, check_history


def require_history(release):
    """Skip the test if git cannot read a release. Under `CI=true` it fails, because nobody would notice the skip."""
    try:
        check_history(release)
    except MissingHistory as error:
        if os.environ.get("CI") == "true":
            raise pytest.fail.Exception(f"{error} (under CI=true, this test must run)", pytrace=False) from None
        pytest.skip(str(error))
