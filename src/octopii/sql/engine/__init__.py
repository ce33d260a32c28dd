"""Runs SQLite on a member, so that the same statements give the same results on every host.

Start with `database`. The connections:

    database            one connection to an SQLite file, and the way of a statement through it
    known               the statements of a class that have run before, and need fewer checks
    trial               a client's transaction that is open on one member, and not committed
    reads               where the statements of queries run, so that a slow one holds up nobody else
    frozen_reads        runs the statements of a concurrent query on one state, and keeps their connections
    quick               runs a known, short statement on the node's thread
    quick_rules         decides which statements are that short
    watch               stops the statements of a query, also from another thread
    slow                reports the statements that take long

Equal results on every host:

    restrictions        refuses what could differ between hosts, or outlast a transaction
    connection_state    keeps what a connection remembers from deciding a result
    column_names        replaces the names that SQLite gives to columns at random
    pragma_tables       `pragma_table_info` with those names
    search_values       refuses the values of FTS5 that belong to one connection
    vfs                 gives SQLite the replicated time, and its files
    result_codes        tells the errors that are results from the faults of this host
    changes             a hash of the rows that a transaction changes, which the members compare
    statistics          lets ANALYZE read a sample that depends only on the rows
    like                decides whether a schema permits `PRAGMA case_sensitive_like`

Statements that fail before they do harm:

    budget              the work that a write may do in the log without a trial
    script_steps        the further steps that a script gets for the rows of its database
    recursion           bounds a recursion of triggers
    lost_blocks         finds the hits that FTS3 and FTS4 could not store

Functions:

    calls               lets SQLite call functions in Python
    mathematics         `sin`, `pow` and the like, with the same digits on every host
    ranking             the same for the rank of FTS5
    percentiles         the same for `percentile`
    search_limit        refuses a search that would take too long to rank one row
    patterns            `REGEXP` in linear time
    python_patterns     the same with the results of Python, for Django and SQLAlchemy

The files:

    checkpoints         copies SQLite's write-ahead log into the database
    wal_limit           keeps reads that overlap from growing that log for ever
    free_pages          returns the pages of deleted rows to the disk
    frozen              the bytes of a database as of one moment, for a snapshot
    rebuild             rebuilds the indexes of a snapshot that another SQLite or program has computed
    uniqueness          lets it fill a unique index whose rows have equal keys now, and names those rows
    dump                its rows in a form that does not depend on where they lie, for comparisons
"""
