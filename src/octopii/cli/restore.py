"""`octopii serve --restore`: begins a new cluster with a backup, or with the newest state in an archive."""

import contextlib
import errno
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from types import FrameType
from typing import NoReturn

import typer

from octopii.archive.catalog import Catalog
from octopii.archive.stores import open_store
from octopii.cli.common import fail, parse_path
from octopii.cli.exit_codes import EXIT_FAILED, EXIT_LOG, EXIT_USAGE
from octopii.config import Config
from octopii.errors import ConfigError
from octopii.paths import is_url
from octopii.replica.backup.restore import bootstrap_from_file, check_restorable, is_restored, mark_of_archive
from octopii.replica.core.node_logger import NodeLogger
from octopii.replica.disk.identity import ID_BYTES
from octopii.walrus.filesystem import RealFileSystem
from octopii.wire.entries import MemberInfo
from octopii.wire.handshake import STORAGE_ID_BYTES

DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EIO)
"""The errors after which another start may succeed."""

_files = RealFileSystem()


class Restore:
    """Restores what `source` names. The id of the new cluster begins with `id_prefix`."""

    def __init__(self, source: str, id_prefix: bytes, export_options: Sequence[str]) -> None:
        """`export_options` are those with which `octopii snapshot export` replays an archive."""
        self._source = source if is_url(source) else str(parse_path(source))
        self._id_prefix, self._export_options = id_prefix, export_options
        is_archive = is_url(source) or os.path.isdir(self._source)
        if os.path.exists(os.path.join(self._source, "superblock")):
            text = f"{self._source} is a data directory: save its state with octopii snapshot export, and restore that"
            raise ConfigError(text, field="restore")
        self._mark = mark_of_archive(open_store(self._source).location) if is_archive else b""
        self._backup = "" if is_archive else self._source
        self._is_wanted = False
        self._scratch: tempfile.TemporaryDirectory[str] | None = None

    def prepare(self, config: Config) -> None:
        """Restore now. With a member list only check: the first node restores when it knows that all are empty."""
        with self._os_errors(config):
            if self._mark and is_restored(config, self._mark, vfs=_files):
                text = "has been restored from %s before, and continues with its own data; remove --restore"
                NodeLogger(config.node_id, time.monotonic).info(text, self._source)
            elif not config.members:
                if self._mark:
                    self.export(config)
                self.run(config)
            elif not self._mark:
                check_restorable(config, self._backup, vfs=_files)

    @contextlib.contextmanager
    def _os_errors(self, config: Config) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            text = f"cannot restore node {config.node_id} from {self._source}: {error}"
            if isinstance(error, FileNotFoundError):
                text += "; correct --restore, or remove it if the cluster has been restored already"
            fail(text, EXIT_LOG if error.errno in DISK_ERRORS else EXIT_USAGE)

    def ask_for_backup(self) -> bool:
        """Return whether `run` can begin. If not, `is_export_due` tells the main thread to call `export`."""
        self._is_wanted = True
        return bool(self._backup)

    @property
    def is_export_due(self) -> bool:
        """Whether the node knows that it has to restore an archive. A node that can join never reads it."""
        return self._is_wanted and not self._backup

    def export(self, config: Config) -> None:
        """Save the newest state of the archive. That needs the old cluster's hash seed, and so another process."""

        def stop(number: int, _frame: FrameType | None = None) -> NoReturn:
            fail(f"{signal.Signals(number).name} has ended the restore; the node has no data yet", EXIT_FAILED)

        NodeLogger(config.node_id, time.monotonic).info("reads the newest state in %s", self._source)
        with self._os_errors(config), contextlib.ExitStack() as closing:
            for number in (signal.SIGTERM, signal.SIGINT):
                closing.callback(signal.signal, number, signal.signal(number, stop))
            if nested := Catalog(open_store(self._source)).describe_nested():
                remedy = "restore these, or save the earlier state with octopii snapshot export and restore that file"
                raise ConfigError(f"{nested}; {remedy}", field="restore")
            beside = config.effective_data_dir.absolute().parent
            self._scratch = tempfile.TemporaryDirectory(
                prefix="restore-", dir=beside if os.access(beside, os.W_OK) else None
            )
            backup = f"{self._scratch.name}/backup"
            command = [sys.executable, "-m", "octopii", "snapshot", "export", *self._export_options, "--"]
            export = closing.enter_context(
                subprocess.Popen([*command, self._source, backup], stdout=subprocess.DEVNULL)
            )
            closing.callback(export.terminate)
            code = export.wait()
        if code < 0:
            stop(-code)
        if code:
            raise typer.Exit(code)  # it has said why
        self._backup = backup

    def run(self, config: Config, others: Sequence[MemberInfo] = ()) -> None:
        """Fill the node's data directory, which has to be empty."""
        bootstrap_from_file(
            config,
            self._backup,
            vfs=_files,
            storage_id=secrets.token_bytes(STORAGE_ID_BYTES),
            cluster_id=self._id_prefix + secrets.token_bytes(ID_BYTES - len(self._id_prefix)),
            others=others,
            mark=self._mark,
        )
        if self._scratch is not None:
            self._scratch.cleanup()
        logger = NodeLogger(config.node_id, time.monotonic)
        logger.info("belongs to a new cluster, which begins with the state in %s", self._source)
