"""A sync in progress: the part that runs without the log, on any thread."""

from octopii.walrus.filesystem import File, RealFile
from octopii.walrus.topic import BlockHandle, Segment, Topic


class SyncTicket:
    """A sync in progress. Get it from `begin_sync`, call `run`, and pass it to `finish_sync`."""

    __slots__ = ("_files", "dropped", "error", "is_done", "segments", "topics")

    def __init__(
        self,
        topics: list[tuple[Topic, int, int]],
        segments: list[Segment],
        files: list[File],
        dropped: list[BlockHandle],
    ) -> None:
        self.topics: list[tuple[Topic, int, int]] = topics  # with their last seq and next offset when the sync began
        self.segments: list[Segment] = segments
        self.dropped: list[BlockHandle] = dropped
        self.error: OSError | None = None
        self.is_done: bool = False
        self._files = files

    @property
    def descriptor(self) -> int | None:
        """The descriptor of the only file that was written, for another way to run `fdatasync`; otherwise None."""
        file = self._files[0] if len(self._files) == 1 else None
        return file.fileno() if isinstance(file, RealFile) else None

    def complete(self, error: OSError | None) -> None:
        """Note that `fdatasync` has ended, if it was not called by `run`."""
        self.error = error
        self.is_done = True

    def run(self) -> None:
        """Run one fdatasync for each file that was written. An `OSError` is kept, and `finish_sync` reports it.

        If a signal handler raises an exception, run the ticket again, or close the log.
        """
        try:
            for file in self._files:
                file.datasync()
        except OSError as error:
            if error.errno is None:  # from a signal handler, for example a `TimeoutError`
                raise
            self.error = error
        self.is_done = True
