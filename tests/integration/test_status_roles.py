"""The status page over TLS, in a browser with a certificate of each role, or with none."""

import pytest

from octopii import task
from octopii.http import HttpServer
from octopii.wire.access import ClientRole
from tests.http.secure_nodes import secure_node
from tests.integration.chromium import browser, sync_api  # noqa: F401  (a fixture)
from tests.node.certificates import Certificates

# ruff: noqa: F811  (the tests take an imported fixture)

pytestmark = pytest.mark.integration

expect = sync_api.expect
expect.set_options(timeout=20_000)


@task(name="shop.send_receipt")
def send_receipt(address: str) -> None:
    """No worker runs it."""


@pytest.fixture
def show_job(browser, tmp_path):
    """Opens the view of a queued job with a role, and returns the page and the job."""
    certificates, contexts = Certificates(tmp_path / "certificates"), []
    with secure_node(certificates) as node, HttpServer(node) as server:
        job = node.enqueue(send_receipt, "ada@example.com")

        def show(role):
            certificate, key = certificates.issue("client-ann", role=role)
            own = [{"origin": server.url.rstrip("/"), "certPath": certificate, "keyPath": key}] if role else None
            contexts.append(browser.new_context(ignore_https_errors=True, client_certificates=own))
            page = contexts[-1].new_page()
            page.goto(f"{server.url}#/job?id={job.id}")
            assert page.url.startswith("https://")
            return page, job

        yield show
        for context in contexts:
            context.close()


def test_without_a_certificate_there_is_only_the_overview(show_job):
    page, job = show_job(None)
    expect(page.locator("#view .denied")).to_contain_text(f"octopii job show {job.id}")
    assert "ada@example.com" not in page.content()
    page.get_by_role("link", name="Overview").click()
    expect(page.locator("#members")).to_contain_text("Leader")


def test_the_role_read_sees_a_job_and_cannot_cancel_it(show_job):
    page, job = show_job(ClientRole.READ)
    expect(page.locator("#view pre")).to_contain_text("ada@example.com")
    page.get_by_role("button", name=f"Cancel job {job.id}").click()
    expect(page.locator("dialog")).to_contain_text("Your certificate has the role read")
    expect(page.locator("#confirm")).to_be_hidden()


def test_the_role_write_cancels_a_job(show_job):
    page, job = show_job(ClientRole.WRITE)
    page.get_by_role("button", name=f"Cancel job {job.id}").click()
    page.get_by_role("button", name="Cancel job", exact=True).click()
    expect(page.locator("#notice")).to_have_text("Cancelled 1 job.")
    assert job.info().state == "cancelled"
