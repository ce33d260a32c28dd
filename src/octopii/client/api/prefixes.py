"""Reads a prefix of any size as it was at one revision.

A node keeps no old values, so writes can come between two pages. The client then makes another *pass* over the keys, in
which the node sends only the items that have changed, and says which of the others are still there. That usually fits
in one reply, which is the state of one revision. No node has to remember the reader, or to keep its history for it.
"""

from collections.abc import Awaitable, Callable
from functools import cached_property, partial
from typing import Final

from msgspec.structs import replace

from octopii.base.log_text import get_logger
from octopii.errors import Overloaded
from octopii.store.messages import GetPrefix, Item, Page

MAX_PASSES: Final = 10
"""Passes after which a reader gives up. Each one is shorter than the last, unless the writers are faster than it."""

logger: Final = get_logger("octopii.client")

ReadPage = Callable[[GetPrefix], Awaitable[Page]]


async def read_at_one_revision(read_page: ReadPage, query: GetPrefix) -> Page:
    """Return up to `query.limit` keys, however many pages they fill.

    Raises `Overloaded` if the writers stay ahead of this client.
    """
    pages = await _read_pass(read_page, query)
    passes = 1
    while len({page.revision for page in pages}) > 1:
        if any(page.kept is None for page in pages):
            # Such a node cannot send only the changes, so a write to any key would fail the read until the upgrade has
            # ended. The result has the revision of its oldest page, from which a watch misses nothing.
            text = "the keys that begin with %r may show part of a transaction, because a node still runs Octopii 1.8"
            logger.warning(text, query.prefix)
            break
        if passes == MAX_PASSES:
            raise Overloaded(
                f"the keys that begin with {query.prefix!r} change faster than this client can read them at one "
                "revision; read fewer keys at once, with a longer prefix or a limit, or try again later",
                limit="max_passes",
            )
        pages = await _read_pass(partial(_read_update, read_page, _Known(pages)), query)
        passes += 1
    return _join(pages)


async def _read_pass(read_page: ReadPage, query: GetPrefix) -> list[Page]:
    pages = [await read_page(query)]
    while pages[-1].next and len(pages[-1].items) < query.limit:
        query = replace(query, start=pages[-1].next, limit=query.limit - len(pages[-1].items))
        pages.append(await read_page(query))
    return pages


class _Known:
    """What an earlier pass has read."""

    def __init__(self, pages: list[Page]) -> None:
        self.page = _join(pages)
        self._newest = max(page.revision for page in pages)

    @cached_property
    def _keys(self) -> dict[int, str]:
        return {item.revision: key for key, item in self.page.items.items()}

    def keys_left_out(self, update: Page, start: str) -> list[str] | None:
        """Return the keys whose items the node has left out of a page; None if this client may not have them.

        That happens if a stale read moves to a node that lags, and still has items that were seen replaced or deleted.
        """
        if update.deleted is None:
            kept = update.kept or []
            return [self._keys[each] for each in kept] if all(each in self._keys for each in kept) else None
        if update.revision < self._newest:
            return None
        changed = {*update.deleted, *update.items}
        return [key for key in self.page.items if key >= start and key not in changed]


async def _read_update(read_page: ReadPage, known: _Known, query: GetPrefix) -> Page:
    """Read a page, and take its unchanged items from the earlier pass."""
    earlier = known.page
    update = await read_page(replace(query, known_revision=earlier.revision, known_end=earlier.next))
    keys = known.keys_left_out(update, query.start)
    if keys is None:
        return await read_page(query)
    items = {key: earlier.items[key] for key in keys} | update.items
    ttls = {key: earlier.ttls[key] for key in keys if key in earlier.ttls} | update.ttls
    return replace(update, items={key: items[key] for key in sorted(items)}, ttls=ttls)


def _join(pages: list[Page]) -> Page:
    items, ttls = dict[str, Item](), dict[str, float]()
    for page in pages:
        items.update(page.items)
        ttls.update(page.ttls)
    return Page(min(page.revision for page in pages), items, pages[-1].next, ttls)
