"""octopii sql: a shell for the replicated SQLite database, like `sqlite3`. It never changes a value.

command          the options and exit codes; the only module that loads without `octopii[sql]`
shell            dot commands, and the prompt
rows             prints results as a table, a list, CSV or JSON
table            lays out such a table
script           decodes a script, and splits it into statements and dot commands
runner           sends the statements of a script in few calls, and names the line of an error
restore          copies an SQLite file into the cluster
imports/         loads a CSV file, or a table of an SQLite file, into an existing table
dump             prints an SQLite file as SQL
contents         the steps that create the contents of an SQLite file again, for both of these
steps            sends such steps to the cluster
"""

from octopii.cli.sql.command import sql

__all__ = ["sql"]
