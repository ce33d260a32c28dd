"""The deprecated place of the file system in memory, which is in `octopii.sim.filesystem`."""

from octopii.compat.names import add_old_names

add_old_names(__name__)
