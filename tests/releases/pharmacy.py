"""A class that overdraws its stock and loses a time zone under release 1.8."""

from dataclasses import dataclass
from datetime import time
from zoneinfo import ZoneInfo

from pydantic import NonNegativeInt

from octopii import Replicated, command, query


@dataclass
class Drug:
    left: NonNegativeInt


class Pharmacy(Replicated):
    drugs: dict[str, Drug] = {"aspirin": Drug(10), "insulin": Drug(10)}
    openings: int = 0

    @command
    def sell(self, name: str, count: int) -> None:
        self.drugs[name].left -= count

    @command
    def open(self) -> time:
        self.openings += 1
        return time(9, tzinfo=ZoneInfo("Europe/Berlin"))

    @command
    def open_with_zone_name(self) -> tuple[time, str]:
        return time(9), "Europe/Berlin"

    @query
    def show(self) -> tuple[list[int], int]:
        return [drug.left for drug in self.drugs.values()], self.openings
