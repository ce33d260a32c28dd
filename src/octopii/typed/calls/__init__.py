"""Encodes the arguments, results and declared errors of typed methods, in the same bytes in every process."""
