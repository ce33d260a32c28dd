"""What a connection does between the calls of DB-API and the messages to its cluster.

A statement passes these modules from top to bottom:

    connection_base      the settings and attributes of a connection
    mutex                lets the threads or tasks that share a connection use it one call at a time
    transactions         decides when a transaction begins and ends, and which way a statement takes
    control              recognises the statements that concern only the connection, such as COMMIT
    sender               sends statements alone, in a trial, as an upload, or in a commit
    channel              sends the messages of one connection, and waits when a node says so
    turn                 the lock that writers wait for

What a connection keeps:

    open_transaction     the statements of its transaction, and what they have returned
    transaction_state    which transaction it has, and what a commit reports after an error has ended one
    callers              the threads or tasks that use it, and what has become of the writes of each
    jobs                 the jobs of its transaction, until the commit carries them to the cluster

What it refuses:

    options              an option of `connect` that does not exist
    threads              a thread that enters the transaction of another one
    foreign_keys         a statement that would leave orphans or delete rows, although nobody has chosen that
    key_actions          which ON DELETE or ON UPDATE action a statement could start
    built_ins            a program's own version of a built-in function

What it makes of a statement and its reply:

    results              waits for slow queries, and fetches results that come in pages
    converters           `detect_types` and `text_factory`
"""
