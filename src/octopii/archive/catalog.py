"""Finds the history in an archive, and the generation that has a state."""

import contextlib
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial

from octopii.errors import ConfigError, CorruptLogError, OctopiiError
from octopii.replica.archiving import layout
from octopii.replica.archiving.layout import Span, Store
from octopii.replica.backup.times import format_time, to_milliseconds

PARALLEL_REQUESTS = 16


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
        (self._all,) = histories.values()
        self.spans: list[Span] = []
        """The generations, the oldest first, except for those that have not caught up with an earlier one."""
        for span in self._all:
            if not self.spans or span.last >= self.spans[-1].last:
                self.spans.append(span)

    def find(self, until: int | datetime | None) -> Span:
        """Return the generation with the state as of an entry or a time; the newest for None. Raises `ConfigError`."""
        span = self.spans[-1] if until is None else self._find(until)
        if other := next((each for each in self._all if each.contradicts(span.generation)), None):
            paths = (f"{self.store.location}/{each.generation.path}" for each in (other, span))
            text = "a copy of the cluster's volumes has written to the archive too, so {} and {} contradict each other"
            raise ConfigError(f"{text.format(*paths)}; move away the one that you do not want", field="archive")
        return span

    def _find(self, until: int | datetime) -> Span:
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
    """List the generations, except those whose snapshot has never arrived."""
    with ThreadPoolExecutor(PARALLEL_REQUESTS) as threads:
        spans = threads.map(partial(layout.list_files, store), layout.list_generations(store, history))
        return [each for each in spans if each.has_snapshot or each.files]
