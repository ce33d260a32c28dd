"""The invoices, which only accumulate and are therefore kept in a table.

`Meter` imports the task that it enqueues, so that task cannot import `Meter`. It imports this base class instead.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated

from msgspec import Meta
from octopii import command, query, sql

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


class Invoices(sql.ReplicatedWithTables):
    """The invoices of all tenants."""

    # Each script runs once. To change the table, append a script instead of editing this one.
    schema = (
        """CREATE TABLE invoices (
            tenant TEXT NOT NULL,
            month TEXT NOT NULL,
            units INTEGER NOT NULL,
            cents INTEGER NOT NULL,
            sent_at TEXT,
            PRIMARY KEY (tenant, month)
        ) STRICT""",
    )

    @query
    def list_invoices(self, tenant: Tenant) -> list[Invoice]:
        """Return the invoices of a tenant, oldest first."""
        rows = self.db.execute(
            "SELECT month, units, cents, sent_at FROM invoices WHERE tenant = ? ORDER BY month", (tenant,)
        )
        return [
            Invoice(tenant, month, units, cents, datetime.fromisoformat(sent_at) if sent_at else None)
            for month, units, cents, sent_at in rows
        ]

    @command
    def mark_sent(self, tenant: Tenant, month: Month) -> None:
        """Note that an invoice has been sent. A job can run twice, so a second call changes nothing."""
        self.db.execute(
            "UPDATE invoices SET sent_at = ? WHERE tenant = ? AND month = ? AND sent_at IS NULL",
            (self._now().isoformat(), tenant, month),
        )

    @command(cleanup=True)  # it only deletes, so it also runs when the memory or the disks are full
    def delete_invoice(self, tenant: Tenant, month: Month) -> None:
        """Delete an invoice, if it exists."""
        self.db.execute("DELETE FROM invoices WHERE tenant = ? AND month = ?", (tenant, month))

    def _add_invoice(self, invoice: Invoice) -> None:
        self.db.execute(
            "INSERT INTO invoices (tenant, month, units, cents) VALUES (?, ?, ?, ?)",
            (invoice.tenant, invoice.month, invoice.units, invoice.cents),
        )

    def _now(self) -> datetime:
        """Return the replicated time, which is the same on every node."""
        return datetime.fromtimestamp(self.clock.now(), UTC)
