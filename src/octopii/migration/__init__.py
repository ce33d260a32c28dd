"""`octopii migrate`: converts a log, a data directory or a backup of release 0.1, while nothing uses it.

old_log      reads a log of format 1
records      entries, members, snapshots and sessions in today's encoding
contents     writes the new log and snapshot, and reads them back
directory    replaces the files of a directory, in steps that survive a crash
backup       the same for a backup
files        what both do with files

The bytes of a state machine, its commands and its snapshot, are copied unchanged. So no user code runs here. The
ready-made state machines read their own snapshots and commands of 0.1.
"""
