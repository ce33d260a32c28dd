"""What a connection does between the calls of DB-API and the messages to its cluster."""
