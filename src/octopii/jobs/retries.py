"""`Retry` and `Fail`: the exceptions with which a job decides about its next attempt."""

from octopii.jobs.options import check_seconds
from octopii.units import Duration


class Retry(Exception):
    """Raise it in a job to run the job again later. That is no failure: it uses up no retry, and logs no warning.

    `after` is a duration, and may be negative like the difference to a date that has just passed. Without it, the
    delay is the one that would follow a failure.
    """

    after: float | None = None
    """The delay in seconds."""

    def __init__(self, after: Duration | None = None) -> None:
        """Raises `TypeError` or `ValueError` for an invalid duration."""
        super().__init__(after)
        self.after = None if after is None else check_seconds("after", after)

    def __str__(self) -> str:
        return "the job has asked to run again" + ("" if self.after is None else f" after {self.after:g} s")


class Fail(Exception):
    """Raise it in a job to make the job fail at once, whatever retries it has left."""
