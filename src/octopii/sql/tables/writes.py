"""An open transaction whose statements come one by one, from a command or from Octopii itself."""

from typing import Final

from octopii.sql.engine.database import Database, NeedsFreshRun
from octopii.sql.messages import Failure, Result, Statement


class OpenWrites:
    """Runs statements at one `time`, with random numbers from `seed`. Every method raises `OSError` for a fault.

    Its owner commits or rolls back the database.
    """

    def __init__(self, database: Database, time: float, seed: int) -> None:
        self._database = database
        self.time: Final = time
        self.seed: Final = seed
        self.statements: Final[list[Statement]] = []
        """Those that have run. The engine may ask for a fresh run, and a pre-copy passes them on."""
        self._begin(counts_steps=False)

    def _begin(self, *, counts_steps: bool) -> None:
        self._database.roll_back()
        self._database.begin(
            time=self.time,
            seed=self.seed,
            counts_steps=counts_steps,
            foreign_keys=True,
            as_in_1_0=False,
            is_of_class=True,
        )

    def run(self, statement: Statement) -> Result | Failure:
        """Run the next statement."""
        database = self._database
        database.resume(self.time)  # a command may have used another database meanwhile
        try:
            result = database.run_again(statement) or database.run(statement)
        except NeedsFreshRun:
            self._begin(counts_steps=True)
            for earlier in self.statements:
                database.run(earlier)
            result = database.run(statement)
        self.statements.append(statement)
        return result
