"""Loads the tests that have to catch the mutants. This is the only way for one file to run the tests of another."""

import importlib
from types import ModuleType


def load_tests(path: str) -> ModuleType:
    """Return a test file by its path below tests/. Use only its tests; shared code belongs in a support module."""
    return importlib.import_module("tests." + path.removesuffix(".py").replace("/", "."))
