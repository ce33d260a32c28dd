"""`octopii migrate`: converts what release 0.1 has stored."""

import textwrap
from pathlib import Path
from typing import Annotated, Final

import typer

from octopii.cli.common import fail, one_line_errors, parse_path
from octopii.cli.exit_codes import EXIT_CORRUPT, EXIT_LOG, EXIT_USAGE
from octopii.cli.terminal import print_text
from octopii.errors import CorruptLogError
from octopii.migration.backup import migrate_backup
from octopii.migration.contents import typed_commands
from octopii.migration.directory import migrate_directory
from octopii.wire.frames import MalformedMessage

_MAX_NAMES_CHARACTERS: Final = 400  # 0.1 let clients write any name into the log


def migrate(
    path: Annotated[
        Path, typer.Argument(metavar="PATH", parser=parse_path, help="A log, a data directory or a backup.")
    ],
) -> None:
    """Convert a log, data directory or backup of release 0.1.

    Stop all nodes first, and migrate each one. The result is verified. If the command is interrupted, run it again. It
    does not change data of later releases.

    The command needs free space for a second copy of the data, and for a third in the case of a backup. It keeps the
    original of a directory in PATH/original-0.1/, and that of a backup in PATH.original-0.1.

    In a converted log, topics, offsets and cursors are unchanged, and the entries have the time of the conversion. In a
    data directory, the log begins after the newest snapshot, and clock.monotonic() continues from the last date, so
    stored deadlines remain valid. octopii serve --restore accepts a converted backup.
    """
    if not (path.is_dir() or path.is_file()):
        fail(f"there is no directory or file {path}", EXIT_USAGE)
    with one_line_errors():
        try:
            original = migrate_directory(path) if path.is_dir() else migrate_backup(path.resolve())
        except (CorruptLogError, MalformedMessage) as error:
            remedy = "migrate another copy or a backup; a cluster can also replace this member (octopii member replace)"
            fail(f"{error}; {path} is unchanged: {remedy}", EXIT_CORRUPT)
        except OSError as error:
            fail(f"cannot migrate {path}: {error}; correct that, and run this command again", EXIT_LOG)
    if original is None:
        print_text(f"{path} has the current format; nothing to do")
    else:
        print_text(f"{path} is migrated and verified; the original is in {original}")
        if path.is_dir() and (names := typed_commands(path)):
            listed = textwrap.shorten(", ".join(map(repr, sorted(names))), _MAX_NAMES_CHARACTERS)
            print(
                f"The node will apply typed commands again, with the stricter rules of this release: {listed}. "
                'Keep them in the class, and read "Commands after the last snapshot" in docs/upgrade.md.'
            )
