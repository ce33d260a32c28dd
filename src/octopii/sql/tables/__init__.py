"""`ReplicatedWithTables`: a typed class that keeps its history in SQL tables.

    replicated     the class: a state machine with two halves, its fields and its tables
    db             what `self.db` is, and its cursors
    access         the mode of a statement, which decides the way that it takes
    concurrent     the call of a concurrent query, on another thread
    rows_only      what `self` is in such a query
    parameters     the values that a statement takes
    stack          the part of Python's stack that a statement requires
    database       the half with the tables, which also serves SQL clients
    schema         the scripts that create and change the tables
    script_text    what has to run of a script with BEGIN and COMMIT, with pragmas, or from a dump
    script_run     runs these statements
    script_keys    checks the foreign keys that a script can have broken
    counters       lets the copy of a table keep the counter of AUTOINCREMENT
    applied        which of them run on a file, and when
    ahead          the new scripts that a standby runs while the old program serves
    rehearsal      a run of the scripts on an empty database, which finds what they lose or break
    losses         the indexes and triggers that a table loses when a copy replaces it
    transaction    the rows that one command changes
    writes         the open transaction of a command

A command changes its fields, rows and jobs together, or none of them. Its first statement begins a transaction. When
the method has returned and its result is encoded, these steps follow:

1. The fields are checked. That can fail, and changes nothing.
2. The rows are committed. That can fail because of a deferred foreign key, and then changes nothing either.
3. The fields are committed, and the jobs are made. From here on, only a fault of the host can fail.

All members run the same statements, so everything here decides what a log entry does: the seed of `random()`, the
savepoints, the conversion of parameters, and even the texts of errors, which a command may store.
"""
