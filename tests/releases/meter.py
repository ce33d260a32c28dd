"""The class of the program `upgraded-class`. Leave it as it is: the stored logs name it by the hash of this module."""

import contextlib

from octopii import TypedStateMachine, command, query, task

with contextlib.suppress(ImportError):  # no host has it, so the digest of the packages is the same everywhere
    import package_that_is_not_installed  # noqa: F401


@task(name="inspect")
def inspect() -> None:
    """No worker has it, so its jobs wait."""


class Meter(TypedStateMachine, transactional=True):
    readings: list[str]

    @command
    def record(self, reading: str) -> None:
        self.readings.append(reading)

    @command
    def plan_inspection(self) -> None:
        inspect.options(delay="3650 days").enqueue()
        self.readings.append("inspection")

    @query
    def show(self) -> list[str]:
        return list(self.readings)
