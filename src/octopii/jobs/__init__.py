"""Background jobs, which every cluster replicates beside the user's state machine.

    tasks.py        `@task`: a function, its options, and the encoding of its calls
    options.py      the options of tasks and jobs, and their checks
    payloads.py     the encoding of one argument or result, which loses nothing silently
    messages.py     the commands and queries, which are part of those of the built-in store
    table.py        applies the commands to the replicated jobs, with these parts:
    attempts.py       claims: which job a worker gets, and what an outcome does
    workers.py        the workers, their declarations, and their deaths
    states.py         the changes of a job's state, the timers, and the wake-ups of workers
    index.py          the orders of all jobs; task_jobs.py has the queue and the limits of one task, with rates.py
    schedules.py      the schedules; queues.py has the pauses and the totals of queues
    limits.py         how much the table may hold

Nodes run no code of a task, and their copy of its options decides nothing. A worker says what the limits of a task are,
when a failed job is tried again, how long its result is kept, and when the next tick of a schedule is. So hosts may
differ in their code and in their time zone data. `client/api/jobs.py` has the calls of users, and `octopii.worker` runs
the jobs.
"""
