"""The task that a command enqueues. Workers run it, so it may have side effects."""

from octopii import BlockingClient, task

from metering.invoices import Invoice, Invoices


@task(retries=10, timeout=60)
def send_invoice(invoice: Invoice) -> None:
    """Send an invoice, and tell the cluster."""
    # Call your provider here. A job can run twice, so pass the reference as the provider's idempotency key.
    reference = f"{invoice.tenant}/{invoice.month}"
    print(f"invoice {reference}: {invoice.cents} cents", flush=True)

    with BlockingClient() as client:  # in a worker, this is the worker's cluster
        client.call(Invoices.mark_sent, invoice.tenant, invoice.month)
