"""A dict whose views keep the contents of the moment at which they were made, without a copy of the whole."""

from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from functools import cached_property
from itertools import chain

PAGE_KEYS = 1024
"""Maximum keys of a page: what a change copies at most. A snapshot copies one reference for each page."""


class VersionedDict:
    """Values by key, in the order of insertion like a dict.

    They are kept in pages. A snapshot shares the pages, and the next change of a page copies that page alone. `set`,
    `delete` and `snapshot` must not overlap. `get` and the use of snapshots may overlap with anything.
    """

    def __init__(self) -> None:
        self._pages: dict[int, dict[str, bytes]] = {}  # by number, the oldest first
        self._page_numbers: dict[str, int] = {}
        self._last_page = 0
        self._unshared: set[int] = set()
        self.version: int = 0
        """Increases at the beginning of each change."""

    def __len__(self) -> int:
        return len(self._page_numbers)

    def get(self, key: str) -> bytes | None:
        """Return the value of a key, or None."""
        try:
            return self._pages[self._page_numbers[key]][key]
        except KeyError:
            return None

    def set(self, key: str, value: bytes) -> None:
        """Replace the value of a key, or add the key at the end."""
        self.version += 1
        number = self._page_numbers.get(key)
        if number is None:
            last = self._pages.get(self._last_page)
            if last is None or len(last) >= PAGE_KEYS:
                self._last_page += 1
                self._pages[self._last_page] = {}
            number = self._last_page
        self._own_page(number)[key] = value
        self._page_numbers[key] = number

    def delete(self, key: str) -> None:
        """Remove a key, if it is there."""
        self.version += 1
        number = self._page_numbers.pop(key, None)
        if number is None:
            return
        page = self._own_page(number)
        del page[key]
        if not page:
            del self._pages[number]
            self._unshared.remove(number)

    def _own_page(self, number: int) -> dict[str, bytes]:
        if number not in self._unshared:
            self._pages[number] = self._pages[number].copy()
            self._unshared.add(number)
        return self._pages[number]

    def snapshot(self) -> "Snapshot":
        """Return the contents of this moment."""
        self._unshared.clear()
        return Snapshot(self, list(self._pages.values()))


class Snapshot(Mapping[str, bytes]):
    """The contents of a `VersionedDict` at one moment. The first lookup after a change of that dict joins the pages."""

    def __init__(self, source: VersionedDict, pages: list[dict[str, bytes]]) -> None:
        self._source, self._version, self._length = source, source.version, len(source)
        self.pages = pages

    def __getitem__(self, key: str) -> bytes:
        value = self._source.get(key)
        if self._source.version != self._version:
            return self._joined[key]
        if value is None:
            raise KeyError(key)
        return value

    @cached_property
    def _joined(self) -> dict[str, bytes]:
        return dict(self.items())

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self.pages)

    def __len__(self) -> int:
        return self._length

    def __repr__(self) -> str:
        return repr(self._joined)

    def keys(self) -> KeysView[str]:
        """Return the keys, as a set."""
        return _Keys(self)

    def values(self) -> ValuesView[bytes]:
        """Return the values."""
        return _Values(self)

    def items(self) -> ItemsView[str, bytes]:
        """Return the pairs of key and value, as a set."""
        return _Items(self)


# The views of `collections.abc` would look up each key, and cannot be reversed as those of a dict can.


class _Keys(KeysView[str]):
    _mapping: Snapshot

    def __iter__(self) -> Iterator[str]:
        return iter(self._mapping)

    def __reversed__(self) -> Iterator[str]:
        return (key for page in reversed(self._mapping.pages) for key in reversed(page))


class _Values(ValuesView[bytes]):
    _mapping: Snapshot

    def __contains__(self, value: object) -> bool:
        return any(value == each for each in self)

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(page.values() for page in self._mapping.pages)

    def __reversed__(self) -> Iterator[bytes]:
        return (value for page in reversed(self._mapping.pages) for value in reversed(page.values()))


class _Items(ItemsView[str, bytes]):
    _mapping: Snapshot

    def __iter__(self) -> Iterator[tuple[str, bytes]]:
        return chain.from_iterable(page.items() for page in self._mapping.pages)

    def __reversed__(self) -> Iterator[tuple[str, bytes]]:
        return (item for page in reversed(self._mapping.pages) for item in reversed(page.items()))
