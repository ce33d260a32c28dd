"""Lets a cluster change its program while its members restart one by one.

The log names one *active program* at each index, and only members that run it answer. The next program never applies a
command of its predecessor: it inherits a snapshot. `apply/gate.py` enforces that at the exact index.

1. **Name.** Once all members run the same program and have `rolling_deploys`, the leader names it in the log. A
   new cluster names that of the majority, before its first command (`naming.py`).
2. **Standby.** A member with another program stores the log and votes, but runs none of the user's commands, takes no
   snapshot and answers nothing (`roles.py`, `standby.py`). It passes its callers on to an active member (`relay.py`).
   Its snapshots are those of the active program (`fetch.py`), so it can always be restarted with that. If it wins an
   election, it hands over.
3. **Hold.** When a majority of the voters runs the same other program, the leader holds the commands. Queries, keys and
   locks go on. The standbys load a snapshot that has all commands. If databases, keys or jobs are large, a *pre-copy*
   comes first (`phases.py`, `apply/precopy.py`), and the standbys then only load the classes.
4. **Switch.** When a majority has loaded it with the same result, the leader logs the switch, and hands over. The first
   leader with the new program ends the hold. If the standbys fail, the old leader ends it instead.
5. **No active voter.** A standby that leads can switch too, if a majority has a state with every command that any
   member may have answered. Later commands have no effect, and their callers repeat them. Without such a state, the
   cluster waits for the old program, unless a member vouches for a replay of the log.

`decision.py` has the leader's rules as a pure function, and `switch.py` carries them out. `progress.py` tells operators
and load balancers how far a deploy is, and `packages.py` which packages a standby lacks.
The transcripts `tests/replica/scenarios/deploy_*.txt` show these steps entry by entry; begin with `deploy_rolling.txt`.

No deploy counts on a member that does not keep up. Like a standby, a sick member passes its callers on (`referral.py`).

A standby counts as *unconfirmed* for the checks in `integrity/`. These go on among the active members.
"""
