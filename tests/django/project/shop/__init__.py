"""A shop, which the tests run as a Django application."""
