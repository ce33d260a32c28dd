"""The class that the nodes run. Every node runs every command, so time comes only from `self.clock`."""

from dataclasses import dataclass
from itertools import islice
from typing import Annotated

from msgspec import Meta
from octopii import CommandError, command, query

from metering.invoices import Invoice, Invoices, Tenant
from metering.mail import send_invoice

CENTS_PER_UNIT = 2
INVOICES_PER_COMMAND = 50  # all other commands wait for a command, so it has to be short
MAX_UNITS = 1_000_000_000

Units = Annotated[int, Meta(ge=1, le=MAX_UNITS)]
Quota = Annotated[int, Meta(ge=0, le=MAX_UNITS)]


class UnknownTenant(CommandError):
    """The tenant has never been given a quota."""

    def __init__(self, tenant: str) -> None:
        super().__init__(f"there is no tenant {tenant}")
        self.tenant = tenant


class QuotaExceeded(CommandError):
    """The tenant has too few units left in this month."""

    def __init__(self, left: int) -> None:
        super().__init__(f"only {left} units are left in this month")
        self.left = left


@dataclass
class Usage:
    """What a tenant has used in one month."""

    month: str
    used: int
    left: int


class Meter(Invoices):
    """Counts the units that each tenant uses in a month of UTC, and turns past months into invoices."""

    errors = (UnknownTenant, QuotaExceeded)  # callers receive these classes, with their fields

    # Each report reads these fields, and they grow only with the number of tenants, so they need no table.
    quotas: dict[str, int]  # by tenant
    used: dict[str, dict[str, int]]  # by month and tenant, until the invoice exists

    @command
    def set_quota(self, tenant: Tenant, quota: Quota) -> None:
        """Set the units that a tenant may use in each month. This also creates the tenant."""
        self.quotas[tenant] = quota

    @command
    def record(self, tenant: Tenant, units: Units) -> Usage:
        """Count units, if all of them fit the quota."""
        usage = self.usage(tenant)
        if units > usage.left:
            raise QuotaExceeded(usage.left)
        self.used.setdefault(usage.month, {})[tenant] = usage.used + units
        return self.usage(tenant)

    @query
    def usage(self, tenant: Tenant) -> Usage:
        """Return what a tenant has used in this month."""
        if tenant not in self.quotas:
            raise UnknownTenant(tenant)
        month = self._month()
        used = self.used.get(month, {}).get(tenant, 0)
        return Usage(month, used, left=max(0, self.quotas[tenant] - used))

    @command
    def create_invoices(self) -> int:
        """Create some invoices for the oldest past month, and return their number. Repeat it until that is 0."""
        month = min(self.used, default=None)
        if month is None or month >= self._month():
            return 0

        tenants = list(islice(self.used[month], INVOICES_PER_COMMAND))
        for tenant in tenants:
            units = self.used[month].pop(tenant)
            invoice = Invoice(tenant, month, units, cents=units * CENTS_PER_UNIT)
            self._add_invoice(invoice)
            send_invoice.enqueue(invoice)  # the field, the row and the job change together, or not at all
        if not self.used[month]:
            del self.used[month]
        return len(tenants)

    def _month(self) -> str:
        return self._now().strftime("%Y-%m")
