"""Exit codes of all commands. docs/reference.md has the same table."""

from typing import Final

from octopii.errors import (
    ConfigError,
    CorruptLogError,
    LockUnavailable,
    NotApplied,
    OctopiiError,
    OutcomeUnknown,
    RefusedError,
    Rejected,
    ResultNotKept,
    UnknownFormatError,
    WalrusError,
)

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_NOT_APPLIED = 3
EXIT_UNKNOWN = 4
EXIT_REJECTED = 5
EXIT_REFUSED = 6
EXIT_CORRUPT = 7
EXIT_NETWORK = 8
EXIT_LOG = 9
EXIT_SLOW_STOP = 10
EXIT_UNAVAILABLE = 11
EXIT_BUG = 70  # EX_SOFTWARE of sysexits.h
EXIT_INTERRUPTED = 130

EXCEPTIONS: Final[tuple[tuple[type[OctopiiError], int], ...]] = (
    (ConfigError, EXIT_USAGE),
    (OutcomeUnknown, EXIT_UNKNOWN),
    (RefusedError, EXIT_REFUSED),
    (LockUnavailable, EXIT_UNAVAILABLE),
    (NotApplied, EXIT_NOT_APPLIED),
    (ResultNotKept, EXIT_FAILED),
    (Rejected, EXIT_REJECTED),
    (CorruptLogError, EXIT_CORRUPT),
    (UnknownFormatError, EXIT_CORRUPT),
    (WalrusError, EXIT_LOG),
)
"""The exit code of each group of exceptions; the first match counts."""

MEANINGS: Final = {
    0: "success; also a node or worker that was stopped by SIGTERM or Ctrl-C",
    EXIT_FAILED: "`status`: the cluster has no leader or has halted, a deploy waits for an operator, or the members "
    "differ and no majority has settled it. "
    "`wal`: data is corrupt or lost. `kv`: there is no such key. "
    "`job`: a job does not exist, or its state does not allow the change. `check`: the class has a problem. "
    "Otherwise an error without a code of its own",
    EXIT_USAGE: "the command line or a setting is wrong; nothing was done",
    EXIT_NOT_APPLIED: "the call was not applied and never will be, so repeating it does no harm. That includes "
    "a paused or halted cluster, which the message names. `lock`: the lock is held",
    EXIT_UNKNOWN: "the call may or may not have been applied",
    EXIT_REJECTED: "the state machine returned an error",
    EXIT_REFUSED: "a node refused: wrong certificate, role or cluster, or a removed or wiped node",
    EXIT_CORRUPT: "the node cannot start, because its data is corrupt or has an unknown format",
    EXIT_NETWORK: "the node cannot listen on the address: it is in use, or not an address of this host",
    EXIT_LOG: "the node's log cannot be used at the moment: it is locked, its disk is full, a read or write failed, or "
    "corrupt data was found while the node was running. Another start may help",
    EXIT_SLOW_STOP: "the node or worker did not stop in time and was ended; no acknowledged data is lost",
    EXIT_UNAVAILABLE: "`lock`: the cluster is unreachable or has no leader, so perhaps no host runs the program",
    EXIT_BUG: "an unexpected exception, which is printed with its traceback; a call may or may not have been applied",
    EXIT_INTERRUPTED: "Ctrl-C ended a command",
}

FINAL: Final = (EXIT_USAGE, EXIT_REFUSED, EXIT_CORRUPT)
"""Exit codes of `octopii serve` after which a restart does not help: an operator has to change something first."""


def exit_code_for(error: BaseException) -> int:
    """Return the exit code for an exception."""
    if isinstance(error, CorruptLogError) and isinstance(error.__cause__, OSError):
        return EXIT_LOG  # the disk could not read it now, but may be able to later
    return next((code for kind, code in EXCEPTIONS if isinstance(error, kind)), EXIT_FAILED)
