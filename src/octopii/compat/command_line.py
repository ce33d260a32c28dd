"""The options and subcommands of 0.1. The help does not show them."""

import sys
from typing import Any

from octopii.compat.deprecation import warn

_RENAMED = {
    "serve": {"--wal-dir": "--data-dir", "--machine": "--state-machine", "--skip-index": "--skip-entry"},
    "sim": {"--machine": "--state-machine", "--first": "--first-seed"},
    "snapshot": {"now": "create"},
}


def warn_operator(old: str, remedy: str) -> None:
    """Issue a `DeprecationWarning`, unless each line on standard error has to be JSON."""
    if "--log-format=json" not in "=".join(sys.argv):
        warn(old, remedy)


def accept_old_words(command: Any) -> None:
    """Let the parser of a command translate names of options and subcommands. It leaves their values alone."""

    def translate(word: str) -> str:
        for old, new in _RENAMED[command.name].items():
            if word == old.removeprefix("--"):
                warn_operator(f"octopii {command.name} {old}", f"use {new}")
                return new.removeprefix("--")
        return word

    if command.name in _RENAMED:
        command.context_settings = {**command.context_settings, "token_normalize_func": translate}
