"""The tools that work beside a cluster: they export a backup from a data directory or an archive, and restore one.

The stores of an archive are here too. `octopii.replica.archiving` writes an archive, and explains its format.
"""
