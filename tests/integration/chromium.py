"""A browser for the tests of the status page. A file that imports this module is skipped without Playwright."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration.software import require

sync_api = pytest.importorskip("playwright.sync_api", reason="playwright is missing: run make integration")

LAPTOP = {"width": 1280, "height": 800}
PHONE = {"width": 390, "height": 844}


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """A headless Chromium."""
    with sync_api.sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=require("chromium"), args=["--no-sandbox"])
        yield started
        started.close()


@pytest.fixture
def page(browser):
    """A page that must not run into an error of its script or of its policy, and must open no alert."""
    opened, complaints = browser.new_page(), []
    opened.on("pageerror", lambda error: complaints.append(str(error)))
    opened.on("dialog", lambda dialog: complaints.append(dialog.message))
    opened.on("console", lambda line: "Failed to load resource" in line.text or complaints.append(line.text))
    opened.clock.install()
    yield opened
    opened.close()
    assert complaints == []
