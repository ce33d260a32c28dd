"""Keeps programs working that were written for an earlier release. The upgrade pages in docs/ say what to change.

The other packages call this one in single lines, and do not know the old names. It imports none of them, so that every
layer can use it. No alias adds a call to the path of a command.
"""
