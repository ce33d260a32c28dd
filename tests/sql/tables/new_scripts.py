"""The scripts that releases of `depot.py` add under faults. Each has a place for its number."""

INDEX = "CREATE INDEX index_{0} ON parcel (stored_at)"
COLUMN = "ALTER TABLE parcel ADD column_{0} INTEGER DEFAULT {0}"
INDEXED_COLUMN = "ALTER TABLE parcel ADD column_{0} TEXT; CREATE INDEX index_{0} ON parcel (column_{0})"
REWRITE = "ALTER TABLE parcel ADD column_{0} INTEGER; UPDATE parcel SET column_{0} = id + {0}"
"""Later parcels have NULL there, so the rows show at which entry it has run."""
BACKFILL = (
    "ALTER TABLE parcel ADD column_{0} TEXT; "
    "UPDATE parcel SET column_{0} = strftime('%F %H:%M:%f ', 'now') || hex(randomblob(4))"
)
"""The rows show the time and the seed that a member has given to it."""

KINDS = (INDEX, REWRITE, INDEXED_COLUMN, COLUMN, BACKFILL)


def numbered(kinds):
    """Return the scripts of these kinds, each with names of its own."""
    return tuple(kind.format(number) for number, kind in enumerate(kinds))
