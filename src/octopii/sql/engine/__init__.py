"""Runs SQLite on a member, so that the same statements give the same results on every host."""
