"""The stores of an archive, and how its states are read. `octopii.replica.archiving` writes it, and explains it."""
