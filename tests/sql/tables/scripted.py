"""A database on which a test runs scripts one by one, each with a moment of its choice."""

from contextlib import contextmanager

from octopii.environment.scripts import Moment
from octopii.sql.database_file import DatabaseFile
from octopii.sql.tables.schema import count_applied, read_rows, run_script
from octopii.version import CLUSTER_VERSION

MOMENT = Moment(time=86_400.0 * 365, seed=7, follows_version_10=True)


class Scripted:
    def __init__(self, database):
        self.database = database
        self._count = count_applied(database, "Shop", ())

    def run(self, script, moment=MOMENT):
        run_script(self.database, "Shop", self._count, script, moment)
        self._count += 1

    def rows(self, query):
        return read_rows(self.database, query)

    def value(self, query):
        ((value,),) = self.rows(query)
        return value


@contextmanager
def scripted(directory, functions=()):
    file = DatabaseFile(str(directory), functions)
    file.follow_cluster_version(CLUSTER_VERSION)
    try:
        yield Scripted(file.writer)
    finally:
        file.retire()
