"""The whole application: the web front, a cluster and a worker."""

import time
from datetime import timedelta

import pytest
from octopii import BlockingWorker

from metering import mail, schedule


@pytest.fixture(autouse=True)
def tenants(web):
    for tenant in ("acme", "globex"):
        assert web("PUT", f"/tenants/{tenant}", {"quota": 100}) == (204, None)


def report(web, tenant, units, key):
    """Report usage, and return the status."""
    status, _ = web("POST", f"/tenants/{tenant}/usage", {"units": units}, key)
    return status


def wait_for_sent_invoice(web, tenant):
    """Return the only invoice of a tenant, once the worker has run both jobs."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        match web("GET", f"/tenants/{tenant}/invoices"):
            case 200, [invoice] if invoice["sent_at"]:
                return invoice
        time.sleep(0.05)
    pytest.fail("no invoice was sent")


def test_an_idempotency_key_stands_for_one_request_of_one_tenant(web):
    assert report(web, "acme", 30, key="a") == 200
    assert report(web, "acme", 30, key="a") == 200
    assert report(web, "acme", 31, key="a") == 422
    assert report(web, "globex", 5, key="a") == 200
    assert web("GET", "/tenants/acme/usage")[1]["used"] == 30


def test_a_mistake_of_the_caller_gets_its_status(web):
    assert report(web, "nobody", 1, key="a") == 404
    assert report(web, "acme", 101, key="b") == 409
    assert report(web, "acme", -1, key="c") == 422
    assert report(web, "acme", 10**30, key="d") == 422
    assert report(web, "acme", float("nan"), key="d") == 422
    assert report(web, "x" * 41, 1, key="e") == 422
    assert report(web, "acme", 1, key="x" * 300) == 422
    assert report(web, "acme", 1, key=None) == 422


@pytest.mark.parametrize(("units", "place"), [(-1, ["body", "units"]), (31, ["header", "idempotency-key"])])
def test_a_422_has_the_form_that_the_openapi_document_promises(web, units, place):
    assert report(web, "acme", 30, key="a") == 200
    status, body = web("POST", "/tenants/acme/usage", {"units": units}, key="a")
    _, document = web("GET", "/openapi.json")

    (problem,) = body["detail"]
    assert (status, problem["loc"]) == (422, place)
    assert set(problem) == set(document["components"]["schemas"]["ValidationError"]["required"])


def test_an_invoice_is_sent_at_the_end_of_a_month(web, cluster):
    with BlockingWorker(cluster.client, mail, schedule):
        _, usage = web("POST", "/tenants/acme/usage", {"units": 70}, key="a")
        cluster.advance(timedelta(days=31))
        invoice = wait_for_sent_invoice(web, "acme")

    assert (invoice["month"], invoice["cents"]) == (usage["month"], 140)
    assert web("GET", "/tenants/acme/usage")[1]["left"] == 100
