"""`octopii demo` and `octopii wal demo`: run the programs in `examples/demo`."""

import asyncio
import contextlib
import importlib
import logging
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console

from octopii.cli.common import duration_option, fail, parse_path
from octopii.cli.exit_codes import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_USAGE
from octopii.walrus.filesystem import require_unix


def demo(
    seconds: Annotated[
        float,
        duration_option("Time of undisturbed writing between two events, up to 30s.", minimum=0.1, maximum=30),
    ] = 2.5,
    keep: Annotated[
        Path | None,
        typer.Option(metavar="DIR", parser=parse_path, help="Keep the nodes' data and logs in this new directory."),
    ] = None,
    keep_running: Annotated[
        bool,
        typer.Option("--keep-running", help="Leave the cluster running with its status pages until Ctrl-C."),
    ] = False,
) -> None:
    """Watch a cluster survive `kill -9` of its leader.

    Three nodes replicate an order book while customers place orders all the time. At the end, every acknowledged order
    has to be on every node exactly once.
    """
    require_unix("the demo")
    program = _load("kill_the_leader")
    logging.getLogger("octopii.client").setLevel(logging.ERROR)  # the demo itself makes nodes unreachable
    console = Console(highlight=False, soft_wrap=not sys.stdout.isatty())
    with _working_directory(keep) as directory:
        try:
            passed = asyncio.run(program.Demo(directory, console, seconds=seconds, keep_running=keep_running).run())
        except (KeyboardInterrupt, asyncio.CancelledError):
            console.print("interrupted; all nodes are stopped" + ("" if keep else ", and the directory is removed"))
            raise typer.Exit(EXIT_INTERRUPTED) from None
        except TimeoutError as error:
            fail(f"the demo failed: {error}", EXIT_FAILED)
    if not passed:
        raise typer.Exit(EXIT_FAILED)
    command = "octopii" if shutil.which("octopii") else sys.argv[0]
    console.print(f"\nTo leave such a cluster running, with its status pages: {command} demo --keep-running")


def wal_demo(
    rounds: Annotated[int, typer.Option(metavar="COUNT", min=1, help="How many times to kill the writer.")] = 5,
) -> None:
    """Watch a log survive `kill -9` of its writer.

    Every acknowledged entry has to be in the log afterwards.
    """
    if not _load("kill_the_writer").run(rounds):
        raise typer.Exit(EXIT_FAILED)


def _load(name: str) -> Any:
    """Import a program of `examples/demo`, from the source tree or from the installation."""
    places = [
        Path(__file__).parents[3] / "examples/demo",
        Path(sysconfig.get_path("data")) / "share/octopii/examples/demo",
    ]
    found = next((place for place in places if (place / f"{name}.py").exists()), None)
    if found is None:
        fail(f"found no examples in {places[0]} or {places[1]}", EXIT_USAGE)
    sys.path.insert(0, str(found))
    return importlib.import_module(name)


@contextlib.contextmanager
def _working_directory(keep: Path | None) -> Iterator[Path]:
    """Create the directory of the nodes: `keep`, or a temporary one that is removed afterwards."""
    if keep is None:
        with tempfile.TemporaryDirectory(prefix="octopii-demo-") as directory:
            yield Path(directory)
        return
    try:
        keep.mkdir(parents=True)
    except OSError as error:
        fail(f"--keep has to name a directory that does not exist yet: {error}", EXIT_USAGE)
    yield keep.absolute()
