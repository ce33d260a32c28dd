"""Background jobs, which every cluster replicates beside the user's state machine.

    tasks.py        `@task`: a function, its options, and the encoding of its calls
    payloads.py     the encoding of one argument or result, which loses nothing silently
    messages.py     the commands and queries, which are part of those of the built-in store
    table.py        the replicated jobs and workers
    schedules.py    the replicated schedules

Nodes run no code of a task, and no option of one decides what they apply. A worker says when a failed job is tried
again, how long its result is kept, and when the next tick of a schedule is. So hosts may differ in their code and in
their time zone data. `client/api/jobs.py` has the calls of users, and `octopii.worker` runs the jobs.
"""
