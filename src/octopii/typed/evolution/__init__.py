"""Describes types as data, so that a later program can tell what has changed, and convert the stored values."""
