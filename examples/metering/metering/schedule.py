"""The task that runs at the start of each month."""

from octopii import BlockingClient, task

from metering.meter import Meter


@task(cron="0 0 1 * *", retries=10)
def close_month() -> None:
    """Create the invoices of all past months. A second run continues where the first has stopped."""
    with BlockingClient() as client:
        while client.call(Meter.create_invoices):
            pass
