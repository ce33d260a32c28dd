"""What an operator can do about a node that differs. `integrity/recovery.py` decides what the options then do.

Each remedy has one line. The numbers keep the remedies apart where the lines are joined, as in `systemctl status`.
"""

from typing import Final

from octopii.base.advice import IF_EDITED_FOR_RELEASE

_CAUSES: Final = (
    "If nothing has changed, look for a command or an SQL function that reads the system clock or random numbers "
    "(octopii.testing.check_determinism helps), for an __init__ or a default that does so, or for a different build "
    "of SQLite.\n"
)

AGAINST_RECEIPT: Final = (
    "its data is untouched. Choose a remedy:\n"
    "(1) If an environment variable, a file or a package is missing or has changed, undo that, and restart the node.\n"
    "(2) To keep the change while the leader serves, restart all nodes, the halted ones first, with a new name in "
    "--program for this deploy only.\n"
    "(3) If the leader is wrong and most voters have halted, replace acknowledged results: stop all nodes, start the "
    "halted ones once with --accept-replay, and when they serve, the others once with --on-divergence=resync.\n"
    "(4) If the node halts again, take the serving leader's state: start the node once with --accept-replay "
    "--on-divergence=resync.\n"
    "If no node serves, first start the former leader with its original code and environment.\n"
    f"{_CAUSES}"
    "See docs/halted-node.md (when embedded, the settings are program, accept_replay and on_divergence)"
)

AGAINST_MEMBERS: Final = (
    "find out what differs between the nodes' state machines, and correct it.\n"
    "To replace this node's state with that of the others, start it with --on-divergence=resync.\n"
    f"{_CAUSES}"
    'See docs/halted-node.md (when embedded, the setting is on_divergence="resync")'
)

BETWEEN_PROGRAMS: Final = (
    "its data is untouched. Choose a remedy:\n"
    "(1) Start it with the code that the serving members run now.\n"
    "(2) If it halts again, replace its state with theirs: start it once with --accept-replay --on-divergence=resync.\n"
    "See docs/halted-node.md (when embedded, the settings are accept_replay and on_divergence)"
)

AFTER_REPLAY: Final = (
    "the data is untouched. Choose a remedy:\n"
    f"(1) If the code has changed, start the earlier code ({IF_EDITED_FOR_RELEASE}), stop it cleanly, and then deploy "
    "this code.\n"
    "(2) If a package, a file or a variable has changed, undo that, and then deploy it with a new name in --program "
    "for this deploy only.\n"
    "(3) If you have removed a --skip-entry since the node last served, put it back.\n"
    "(4) If none of these is possible, or the earlier code is not deterministic, start once with --accept-replay, "
    "which can change acknowledged writes.\n"
    f"{_CAUSES}"
    "See docs/halted-node.md (when embedded, the settings are program, skip_entries and accept_replay)"
)

AFTER_SKIPPING: Final = (
    "the data is untouched, and the node has skipped {skipped}. Skip nothing new. Stop all nodes, and then:\n"
    "(1) Correct a wrong --skip-entry, put back one that you have removed, and undo any change of the code.\n"
    "(2) If all of that is right, a skipped command has succeeded earlier: keep the option, and start them once with "
    "--accept-replay too, which loses the commands of all skipped entries.\n"
    "See docs/halted-node.md (when embedded, the settings are skip_entries and accept_replay)"
)
