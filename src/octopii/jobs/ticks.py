"""The dates of a schedule's ticks, as UTC seconds. Only workers compute them, with their own time zone data."""

import datetime
import math
import zoneinfo

from cronsim import CronSim, CronSimError

from octopii.jobs.messages import MAX_NAME_CHARACTERS

MIN_INTERVAL_SECONDS = 0.1
"""The shortest interval of a schedule. Each tick costs a command of each of its workers."""

_NICKNAMES = {
    "@hourly": "0 * * * *", "@daily": "0 0 * * *", "@midnight": "0 0 * * *", "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *", "@yearly": "0 0 1 1 *", "@annually": "0 0 1 1 *",
}  # fmt: skip


class Ticks:
    """A schedule. Two with the same `definition` have the same ticks."""

    definition: str
    zone: datetime.tzinfo = datetime.UTC

    def after(self, date: float) -> float:
        """Return the first tick that is later than a date."""
        raise NotImplementedError

    def last_due(self, first: float, now: float) -> float:
        """Return the last tick up to `now`, given that `first` is one."""
        span = 1.0
        while now - span > first and self.after(now - span) > now:  # a long outage may have millions
            span *= 2
        tick = first if now - span <= first else self.after(now - span)
        while (following := self.after(tick)) <= now:
            tick = following
        return tick


class IntervalTicks(Ticks):
    """The multiples of an interval, so that a restart does not shift them."""

    def __init__(self, seconds: float) -> None:
        if seconds < MIN_INTERVAL_SECONDS:
            raise ValueError(f"every has to be at least {MIN_INTERVAL_SECONDS} s, not {seconds:g}")
        self._milliseconds = round(seconds * 1000)
        self.definition = f"every {self._milliseconds / 1000:.15g} s"

    def after(self, date: float) -> float:
        """Return the first tick that is later than a date."""
        count = math.floor(date * 1000) // self._milliseconds
        while count * self._milliseconds / 1000 <= date:
            count += 1
        return count * self._milliseconds / 1000


class CronTicks(Ticks):
    """The ticks of a crontab line. Around a change of summer time, they are those of Debian's cron."""

    def __init__(self, expression: str, timezone: str | datetime.tzinfo) -> None:
        if not isinstance(expression, str):
            raise TypeError(f'cron has to be a text such as "0 2 * * *", not {expression!r:.100}')
        try:
            self.zone = datetime.UTC if timezone == "UTC" else _zone(timezone)
        except (LookupError, ValueError, OSError):
            raise ValueError(
                f'this host has no time zone {timezone!r}; use a name such as "Europe/Berlin", and install the '
                "package tzdata if the host has no time zone data"
            ) from None
        self._expression = " ".join(_NICKNAMES.get(expression.strip(), expression).split())
        self.definition = f"{self._expression} ({self.zone})"
        if len(self.definition) > MAX_NAME_CHARACTERS:
            raise ValueError(f"cron={expression!r:.100} is too long; use ranges such as 0-30, and steps such as */5")
        try:
            if len(self._expression.split()) > 5:  # cronsim has the seconds first, and then no rules for summer time
                raise CronSimError("it has more than five fields (for seconds, use every)")
            self.after(0.0)
        except (CronSimError, StopIteration) as error:
            raise ValueError(
                f"cron={expression!r} is no schedule: {str(error) or 'it has no ticks'}; the fields are minute, hour, "
                'day of the month, month and day of the week, as in "0 2 * * *"'
            ) from None

    def after(self, date: float) -> float:
        """Return the first tick that is later than a date."""
        ticks = CronSim(self._expression, datetime.datetime.fromtimestamp(date, self.zone))
        while (tick := next(ticks).timestamp()) <= date:  # in the hour that a change of summer time repeats
            pass
        return tick


def _zone(timezone: str | datetime.tzinfo) -> datetime.tzinfo:
    if isinstance(timezone, zoneinfo.ZoneInfo | datetime.timezone):
        return timezone
    return zoneinfo.ZoneInfo(str(timezone))  # also a zone of pytz, which has another interface
