"""Declared types as JSON, for HTTP and the command line."""
