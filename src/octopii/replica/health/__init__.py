"""Whether this node is far slower than the others, and what it waits for.

A node measures how long its work waits for its disk, its state machine, a processor and the network (`waits.py`), and
members tell each other. One rule compares these waits (`diagnosis.py`), and `monitor.py` keeps its verdict steady:

    slow   The node hands leadership over, and is chosen as a successor only after the healthy members.
    sick   It is the last choice. It also warns, is not ready, and sends its callers on. Deploys avoid it.

In both cases it keeps its log and its vote, and nothing that is applied depends on the verdict. A node that catches up
has long waits for its state machine too, but these make it at most slow.
"""
