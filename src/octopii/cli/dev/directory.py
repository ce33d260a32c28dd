"""The directory in which `octopii dev` keeps its data."""

import os
import shutil
from pathlib import Path

from octopii.errors import ConfigError
from octopii.walrus.filesystem import RealFileSystem

NAME = ".octopii-dev"
_MARKER = "made-by-octopii-dev"


def find_data_directory(path: Path) -> Path:
    """Return the data directory inside a directory of `octopii dev`, and any other path as it is."""
    return path / "node" if os.path.exists(path / _MARKER) else path


class DevDirectory:
    """Creates and locks it in the current directory. Raises `ConfigError` if it is in use, or somebody else's."""

    def __init__(self) -> None:
        root = Path(NAME).absolute()
        is_foreign = root.exists() and not (root / _MARKER).exists() and (root.is_file() or any(root.iterdir()))
        if is_foreign or root.is_symlink() or (root / "node").is_symlink():
            raise ConfigError(f"{root} was not made by octopii dev; move it away")
        root.mkdir(exist_ok=True)
        try:
            self._lock = RealFileSystem().lock(str(root / _MARKER))
        except BlockingIOError:
            raise ConfigError("octopii dev is already running in this directory; stop that one first") from None
        self.data = root / "node"

    def mark(self) -> None:
        """Mark it as ours, and hide it from Git. It may have been deleted meanwhile, as by `git clean`."""
        self.data.parent.mkdir(exist_ok=True)
        (self.data.parent / _MARKER).touch()
        (self.data.parent / ".gitignore").write_text("*\n", encoding="ascii")

    def reset(self) -> None:
        """Delete the data of the node."""
        if self.data.exists():
            shutil.rmtree(self.data)

    def close(self) -> None:
        """Release the lock."""
        self._lock.release()
