"""The part of the replicated class that `mail.py` calls back.

`Meter` imports the task that it enqueues, so that task cannot import `Meter`. It imports this base class instead.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated

from msgspec import Meta
from octopii import Replicated, command, query

MAX_TENANT_CHARACTERS = 40

# Octopii refuses an argument that does not fit its Meta, whoever calls.
Tenant = Annotated[str, Meta(min_length=1, max_length=MAX_TENANT_CHARACTERS)]
Month = Annotated[str, Meta(min_length=7, max_length=7)]


@dataclass
class Invoice:
    """What a tenant owes for one month, such as "2027-03"."""

    tenant: str
    month: str
    units: int
    cents: int
    sent_at: datetime | None = None


class Invoices(Replicated):
    """The invoices of all tenants."""

    invoices: dict[str, dict[str, Invoice]]  # by tenant and month

    @query
    def list_invoices(self, tenant: Tenant) -> list[Invoice]:
        """Return the invoices of a tenant."""
        return list(self.invoices.get(tenant, {}).values())

    @command
    def mark_sent(self, tenant: Tenant, month: Month) -> None:
        """Note that an invoice has been sent. A job can run twice, so a second call changes nothing."""
        invoice = self.invoices.get(tenant, {}).get(month)
        if invoice is not None and invoice.sent_at is None:
            invoice.sent_at = self._now()

    @command(cleanup=True)  # it only deletes, so it also runs when the memory or the disks are full
    def delete_invoice(self, tenant: Tenant, month: Month) -> None:
        """Delete an invoice, if it exists."""
        self.invoices.get(tenant, {}).pop(month, None)

    def _now(self) -> datetime:
        """Return the replicated time, which is the same on every node."""
        return datetime.fromtimestamp(self.clock.now(), UTC)
