"""The built-in state, which every cluster replicates beside the user's state machine. Both follow the same log.

`BuiltInState` owns the `Store` with its keys and leases, the jobs (`octopii.jobs`), the idempotency keys and the
cluster version. `client.kv` and `node.kv` are the interface for users; this package is the replicated side.

Every change of a key takes the next **revision**, a number that is never used twice. It guards a write, orders all
changes, and says where a watch continues. A **lease** deletes its keys when its client is gone. The time that a lease
has left is not replicated: the leader counts it (`octopii.replica.cluster.leases`), and ends the lease with a log
entry.
"""
