"""Settings under which a lease expires soon enough for a test to wait for it."""

FAST = {"election_timeout": 0.2, "heartbeat_interval": 0.04}
TTL = 2.0
"""The shortest ttl with these settings, in seconds."""
