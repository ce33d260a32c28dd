"""The archive of a cluster whose volumes were put back. Its first history has writes that the cluster lacks."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from octopii.errors import OctopiiError
from octopii.sim.checks.invariants import Violation
from octopii.sim.world.node import SimulatedNode

RULE = "another history"

REQUEST_SECONDS = 0.02
"""Seconds that the store takes for all requests of one task."""


class LostArchive:
    """A `Store` in memory. After `freeze`, it checks that no leader continues or prunes the histories that it had."""

    def __init__(self) -> None:
        self.location: str = "the simulated archive"
        self.is_reachable: bool = True
        self._files: dict[str, bytes] = {}
        self._lost: set[str] = set()

    def freeze(self) -> None:
        """Treat the present histories as the only copy of lost writes, and begin an outage."""
        self._lost = set(self.list(""))
        self.is_reachable = False

    def attach(self, node: SimulatedNode) -> None:
        """Give a node this archive, also after its restarts."""
        node.on_opened = partial(self._connect, node)  # type: ignore[method-assign]
        if node.up:
            self._connect(node)

    def _connect(self, node: SimulatedNode) -> None:
        def run(task: Callable[[], object], on_done: Callable[[object], None]) -> None:
            node.later(REQUEST_SECONDS, lambda: node.enter(lambda: on_done(_outcome(task))))

        node.replica.archiver.connect(self, run, hash_seed=None, skip_entries=frozenset())

    def _check_reachable(self) -> None:
        if not self.is_reachable:
            raise OSError("the store cannot be reached")

    def _check_change(self, path: str) -> None:
        self._check_reachable()
        if path.partition("/")[0] in self._lost:
            raise Violation(RULE, f"a leader continues the archive's history of the lost writes, and may prune: {path}")

    def list(self, directory: str) -> list[str]:
        """Return the names in a directory."""
        self._check_reachable()
        prefix = directory and f"{directory}/"
        return sorted({path.removeprefix(prefix).partition("/")[0] for path in self._files if path.startswith(prefix)})

    def read(self, path: str) -> Iterator[bytes]:
        """Yield the contents of a file."""
        self._check_reachable()
        yield self._files[path]

    def write(self, path: str, chunks: Iterable[bytes], size: int) -> None:
        """Create a file."""
        self._check_change(path)
        data = b"".join(chunks)
        assert len(data) == size
        self._files[path] = data

    def delete(self, directory: str) -> None:
        """Delete a directory with its files."""
        self._check_change(directory)
        self._files = {path: data for path, data in self._files.items() if not path.startswith(f"{directory}/")}


def _outcome(task: Callable[[], object]) -> object:
    try:
        return task()
    except (OSError, OctopiiError) as error:
        return error
