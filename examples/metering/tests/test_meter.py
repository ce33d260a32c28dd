"""Without a cluster, the class is an ordinary object with a database of its own."""

from datetime import UTC, datetime, timedelta

import pytest
from octopii.testing import ManualClock, check_determinism, enqueued_jobs

from metering.invoices import Invoice
from metering.mail import send_invoice
from metering.meter import INVOICES_PER_COMMAND, Meter, QuotaExceeded, Usage

LAST_MINUTE_OF_MARCH = datetime(2027, 3, 31, 23, 59, tzinfo=UTC).timestamp()


def create_meter():
    """Return a meter in the last minute of March, in which acme has used 70 of 100 units."""
    meter = Meter()
    meter.use_clock(ManualClock(LAST_MINUTE_OF_MARCH))
    meter.set_quota("acme", 100)
    meter.record("acme", 70)
    return meter


def test_a_quota_can_be_used_up_but_not_exceeded():
    meter = create_meter()
    with pytest.raises(QuotaExceeded, match="only 30 units"):
        meter.record("acme", 31)
    assert meter.record("acme", 30) == Usage("2027-03", used=100, left=0)


def test_negative_units_are_refused():
    with pytest.raises(TypeError):
        create_meter().record("acme", -1)


def test_a_new_month_has_the_whole_quota():
    meter = create_meter()
    meter.clock.advance(60)
    assert meter.usage("acme") == Usage("2027-04", used=0, left=100)


def test_a_month_gets_one_invoice_after_its_end():
    meter = create_meter()
    assert meter.create_invoices() == 0
    meter.clock.advance(60)
    assert [meter.create_invoices(), meter.create_invoices()] == [1, 0]

    invoice = Invoice("acme", "2027-03", units=70, cents=140)
    assert meter.list_invoices("acme") == [invoice]
    assert [(job.task, job.arguments) for job in enqueued_jobs(meter)] == [(send_invoice, {"invoice": invoice})]


def test_many_invoices_take_several_commands():
    meter = create_meter()
    for number in range(INVOICES_PER_COMMAND):
        meter.set_quota(f"tenant-{number}", 1)
        meter.record(f"tenant-{number}", 1)
    meter.clock.advance(60)
    assert [meter.create_invoices() for _ in range(3)] == [INVOICES_PER_COMMAND, 1, 0]


def test_an_invoice_that_is_sent_twice_keeps_its_first_date():
    meter = create_meter()
    meter.clock.advance(60)
    meter.create_invoices()
    meter.mark_sent("acme", "2027-03")
    meter.clock.advance(60)
    meter.mark_sent("acme", "2027-03")
    assert meter.list_invoices("acme")[0].sent_at == datetime(2027, 4, 1, tzinfo=UTC)


def test_deleting_an_invoice_leaves_the_other_months():
    meter = create_meter()
    meter.clock.advance(60)
    meter.record("acme", 5)
    meter.clock.advance(timedelta(days=30).total_seconds())
    while meter.create_invoices():
        pass
    meter.delete_invoice("acme", "2027-03")
    assert meter.list_invoices("acme") == [Invoice("acme", "2027-04", units=5, cents=10)]


def create_meter_with_a_past_month():
    """Return a meter that has invoices to create, because the commands of the check all run in one month."""
    meter = Meter()
    meter.used["2001-01"] = {"acme": 7, "globex": 8}
    return meter


def test_all_nodes_compute_the_same():
    commands = [
        Meter.set_quota.encode("acme", 100),
        Meter.record.encode("acme", 70),
        Meter.record.encode("acme", 70),
        Meter.create_invoices.encode(),
        Meter.mark_sent.encode("acme", "2001-01"),
        Meter.delete_invoice.encode("globex", "2001-01"),
    ]
    check_determinism(create_meter_with_a_past_month, commands)
