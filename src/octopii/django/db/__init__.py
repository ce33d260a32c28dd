"""The database backend: `"ENGINE": "octopii.django.db"`. It is Django's backend for SQLite on `octopii.sql`."""
