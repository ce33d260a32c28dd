"""One member of a cluster, without threads, sockets or clocks.

A `Replica` combines the log, Raft, snapshots, sessions and the state machine. A driver reports events to it and carries
out the `Actions` that it returns. The module `replica` describes that loop; start reading there.

`Replica` only creates five groups of parts and passes events on. No part knows it. The `group.py` of a package creates
its parts, and gives each the state that all share (`LocalNode`) and the other parts that it acts on.
"""
