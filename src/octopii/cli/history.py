"""`octopii history`: lists the commands that a stopped node has retained."""

import contextlib
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from octopii.cli.common import JsonOption, one_line_errors, parse_path
from octopii.cli.json_values import json_from_value
from octopii.cli.offline import open_history
from octopii.errors import CommandError
from octopii.replica.backup.history import LoggedCommand
from octopii.store.messages import Write, decode_command
from octopii.typed.call_marks import REFUSED
from octopii.typed.commands import called_name, split_prefix


def history(
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", parser=parse_path, help="Data directory of a stopped node.")
    ],
    as_json: JsonOption = False,
) -> None:
    """List the retained commands, with index, time, name and arguments.

    Rejected commands are listed too, and a retried one is listed once. The last ones may not have been acknowledged.
    """
    with one_line_errors(), open_history(directory) as retained:
        if retained.first_index:
            print(f"the history begins after entry {retained.first_index}", file=sys.stderr)
        for each in retained.commands():
            when = datetime.fromtimestamp(each.time / 1e9, UTC).isoformat(timespec="milliseconds")
            name, arguments = _describe(each)
            if as_json:
                print(json_from_value({"index": each.index, "time": when, "name": name, "arguments": arguments}))
            else:
                line = f"{each.index} {when} {repr(name)[1:-1] or '-'} {arguments!r}"
                print(line.encode(sys.stdout.encoding, "backslashreplace").decode(sys.stdout.encoding))


def _describe(logged: LoggedCommand) -> tuple[str, object]:
    """Return name and arguments of a call. Any other command has no name, and is its own argument."""
    prefix, call = split_prefix(logged.command)
    if logged.for_store:
        with contextlib.suppress(CommandError):
            decoded = decode_command(logged.command)
            arguments = decoded.changes if isinstance(decoded, Write) else list(msgspec.structs.astuple(decoded))
            return f"octopii.{type(decoded).__name__}", arguments
    elif logged.command.startswith(REFUSED):
        return "octopii.Refused", [logged.command.removeprefix(REFUSED).decode(errors="replace")]
    elif (name := called_name(call)) is not None:
        try:
            return prefix + name, msgspec.msgpack.decode(call)[1]
        except (ValueError, TypeError, RecursionError):  # such as records as keys, which only their class can decode
            return prefix + name, [call]
    return "", [logged.command.decode("utf-8", "backslashreplace")]
