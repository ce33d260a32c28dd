"""Usage metering with quotas and monthly invoices."""
