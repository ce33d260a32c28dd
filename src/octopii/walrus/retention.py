"""How much of a topic to keep."""

import msgspec

from octopii.walrus.log import Log


class Retention(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of a topic: age in seconds, bytes in whole blocks, and number of entries. None: no limit."""

    age: float | None = None
    bytes: int | None = None
    entries: int | None = None

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            number, text = (int | float, "number") if name == "age" else (int, "whole number")
            if value is not None and (isinstance(value, bool) or not isinstance(value, number) or value < 0):
                raise ValueError(f"{name} has to be a {text} of at least 0, or None, not {value!r}")

    def first_offset(self, log: Log, topic: str, now: float) -> int:
        """Return the offset of the first entry to keep."""
        stats = log.stats(topic)
        first = stats.first_offset
        if self.entries is not None:
            first = max(first, stats.next_offset - self.entries)
        if self.bytes is not None:
            first = max(first, log.offset_for_bytes(topic, self.bytes))
        if self.age is not None:
            # This stops at an entry from the future. Its clock may have been ahead, but it looks the same if the clock
            # is behind now, and then the entry may be new.
            first = max(first, log.offset_for_time(topic, now - self.age))
        return first
