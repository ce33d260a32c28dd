"""`octopii dev`: a node, a worker and the application in one terminal, restarted when the source changes."""
