"""A browser for the tests of the status page. A file that imports this module is skipped without Playwright."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration.software import require

sync_api = pytest.importorskip("playwright.sync_api", reason="playwright is missing: run make integration")

PHONE = {"width": 390, "height": 844}


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """A headless Chromium."""
    with sync_api.sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=require("chromium"), args=["--no-sandbox"])
        yield started
        started.close()
