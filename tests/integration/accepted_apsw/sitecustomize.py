"""Lets a node accept an old apsw, whose SQLite then stands for any other version. See `rollouts.other_sqlite`."""

import apsw

apsw.apsw_version = lambda: "3.55.0.0"
