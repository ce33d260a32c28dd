"""Restarts `octopii serve` for its hash seed before it loads Typer and the node, which are most of its start.

This is only a shortcut. `serve` reads the complete settings, reports all errors, and restarts again if the cluster in
its data directory has a different seed. A node without a cluster keeps the first seed that it gets here.
"""

import argparse
import contextlib
import os
from pathlib import Path

from octopii.base.paths import resolve_path
from octopii.cli.hash_seed import HashSeed, may_restart
from octopii.cli.settings import parse_peers, read_settings


def maybe_restart_early(arguments: list[str]) -> None:
    """Restart with the seed for these options of `octopii serve`. Return if that is not needed, or not possible."""
    if not may_restart() or "--help" in arguments:
        return
    with contextlib.suppress(Exception):  # `serve` meets the same error
        options = vars(_parser().parse_known_args(arguments)[0])
        options = {name: value for name, value in options.items() if value is not None}
        file = Path(resolve_path(options.pop("config"))) if "config" in options else None
        if file is not None and not file.is_file():
            return  # a pipe can be read only once
        if "peers" in options:
            options["peers"] = parse_peers(options["peers"])
        HashSeed().match_node(read_settings(file, options), file)


def _parser() -> argparse.ArgumentParser:
    """Return a parser for the options that decide the data directory and the first seed, by their names in `Config`."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--config")
    parser.add_argument("--data-dir", "--wal-dir")
    parser.add_argument("--members", default=os.environ.get("OCTOPII_MEMBERS") or None)
    parser.add_argument("--node-id", type=int)
    parser.add_argument("--peer", dest="peers", action="append")
    parser.add_argument("--bind", dest="bind_addr")
    parser.add_argument("--advertise", dest="advertise_addr")
    # `Config` accepts other hosts only with one of these.
    parser.add_argument("--insecure", action="store_const", const=True)
    parser.add_argument("--tls-ca", dest="tls_ca_file")
    parser.add_argument("--tls-cert", dest="tls_certificate_file")
    parser.add_argument("--tls-key", dest="tls_key_file")
    return parser
