"""Finds the history in an archive, and the generation that has a state."""

import contextlib
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial

import msgspec

from octopii.errors import ConfigError, CorruptLogError, OctopiiError
from octopii.replica.archiving import layout
from octopii.replica.archiving.layout import Generation, LogFile, Store
from octopii.replica.backup.times import format_time, to_milliseconds

PARALLEL_REQUESTS = 16


class Span(msgspec.Struct, frozen=True):
    """A generation and its log files. They lead up to entry `last` at `time`, if none is missing."""

    generation: Generation
    files: list[LogFile]
    last: int
    time: int


def is_archive(store: Store) -> bool:
    """Whether a store has histories, or is one."""
    return any(map(layout.parse_history, store.list(""))) or bool(layout.list_generations(store, ""))


@contextlib.contextmanager
def reading(store: Store) -> Iterator[None]:
    """Name the archive in the errors of its store."""
    try:
        yield
    except OSError as error:
        raise OctopiiError(f"cannot read the archive {store.location}: {error}") from error


class Catalog:
    """The one history of an archive. Raises `ConfigError` if that has none, or several."""

    def __init__(self, store: Store) -> None:
        self.store = store
        with reading(store):
            names = ["", *sorted(filter(layout.parse_history, store.list("")))]
            histories = {name: spans for name in names if (spans := _list_spans(store, name))}
        if not histories:
            text = f"{store.location} has no archived state; name what the nodes have as --archive"
            raise ConfigError(text, field="archive")
        if len(histories) > 1:
            found = "; ".join(
                f"{shlex.quote(f'{store.location}/{name}')} from {format_time(spans[0].generation.time)} to "
                f"{format_time(spans[-1].time)}, entries {spans[0].generation.index} to {spans[-1].last}"
                for name, spans in sorted(histories.items(), key=lambda each: each[1][-1].time)
            )
            text = f"the archive has {len(histories)} histories, from different clusters or from restored volumes"
            raise ConfigError(f"{text}; name one of them instead: {found}", field="archive")
        (self.spans,) = histories.values()
        """The generations, the oldest first. Each ends no earlier than the one before it."""

    def find(self, until: int | datetime | None) -> Span:
        """Return the generation with the state as of an entry or a time; the newest for None. Raises `ConfigError`."""
        if until is None:
            return self.spans[-1]
        is_time = isinstance(until, datetime)
        wanted = to_milliseconds(until) if isinstance(until, datetime) else until
        later = [each for each in self.spans if (each.generation.time if is_time else each.generation.index) > wanted]
        if len(later) == len(self.spans):
            text = f"the archive goes back to {_start(later[0])}; use an older backup"
            raise ConfigError(text, field="until")
        span = self.spans[-1 - len(later)]
        if wanted <= (span.time if is_time else span.last) or (later and later[0].generation.index <= span.last):
            return span
        if later:
            text = f"the archive has a gap between {_end(span)} and {_start(later[0])}; choose a state outside of it"
        else:
            text = f"the archive ends with {_end(span)}; leave out --until for that state"
        raise ConfigError(text, field="until")

    def hash_seed(self, span: Span) -> int | None:
        """Return the hash seed with which the entries of a generation were applied; None if any will do."""
        for file in span.files:
            with reading(self.store), contextlib.suppress(CorruptLogError):
                return layout.read_log(self.store, span.generation, file).author.hash_seed
        return None


def _start(span: Span) -> str:
    return f"entry {span.generation.index} of {format_time(span.generation.time)}"


def _end(span: Span) -> str:
    return f"entry {span.last} of {format_time(span.time)}"


def _list_spans(store: Store, history: str) -> list[Span]:
    """List the generations. One that has not caught up with the one before it yet is left out."""
    generations, spans = layout.list_generations(store, history), list[Span]()
    with ThreadPoolExecutor(PARALLEL_REQUESTS) as threads:
        listed = list(threads.map(partial(layout.list_log_files, store), generations))
    for generation, files in zip(generations, listed, strict=True):
        if files is not None:
            last = max((each.last for each in files), default=generation.index)
            time = max([generation.time, *(each.time for each in files)])
            if not spans or last >= spans[-1].last:
                spans.append(Span(generation, files, last, time))
    return spans
