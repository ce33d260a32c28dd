"""Skips the tests that cannot run on macOS."""

import sys

import pytest


def require_linux(feature: str) -> None:
    """Skip the running test on any other system, because it needs this feature of Linux."""
    if sys.platform != "linux":
        pytest.skip(f"needs Linux's {feature}")
