"""The versions of the package, and of what it replicates."""

__version__ = "1.2.0"

CLUSTER_VERSION = 4
"""The newest cluster version that this release supports.

Raise it with any item of an entry, part of a snapshot or command of the built-in store that the previous release could
not apply, and write these only once the new version is active (`ClusterUpgrades`). The built-in state keeps
the active version.
"""

TRANSACTIONS_VERSION = 2
"""The cluster version from which commands can be transactions, and members compare what commands write."""

CONDITIONS_VERSION = 2
"""The cluster version from which commands can have conditions, such as an idempotency key."""

JOBS_VERSION = 2
"""The cluster version from which there are jobs."""

QUICK_GRANT_VERSION = 2
"""The cluster version from which the result of an attempt says that the lock was free."""

LOCK_ROOM_VERSION = 2
"""The cluster version from which a full store has room for locks, and for putting a key with a ttl again."""

CALLER_CHECKS_VERSION = 3
"""The cluster version from which a leader logs a refusal for a call that would be misread."""

RECORDED_DEFAULTS_VERSION = 3
"""The cluster version from which typed snapshots record defaults, so that an older class can drop an unused field."""

UNCHANGED_VALUES_VERSION = 3
"""The cluster version from which a command fails if a record or enum would change, and a failure clears caches."""

NONE_DEFAULTS_VERSION = 3
"""The cluster version from which `owner: str = None` takes None."""

NAMED_ARGUMENTS_VERSION = 3
"""The cluster version from which the rejection of a call names the argument that does not match."""

DEPLOYS_VERSION = 3
"""The cluster version from which the log can name the program that runs the commands."""

VERDICTS_VERSION = 3
"""The cluster version from which the leader's digests decide between members that a majority cannot judge."""

CHANGED_ROWS_VERSION = 3
"""The cluster version from which the digest of results covers the rows that SQL changes, and a new file can shrink."""

JOB_CONTROLS_VERSION = 3
"""The cluster version from which jobs can be limited, unique, dated, postponed and paused, and can expire."""

WAITING_CLAIMS_VERSION = 3
"""The cluster version from which the entry that adds a job can give it to an idle worker."""

TTL_ENDS_VERSION = 3
"""The cluster version from which the store knows when a key's ttl ends. A leader of 1.1 may let the time jump ahead."""

MOVED_CLASS_VERSION = 3
"""The cluster version from which a typed call with a wrong prefix leaves its idempotency key unused."""

SQL_JOBS_VERSION = 3
"""The cluster version from which an SQL transaction can make jobs."""

SQL_PART_VERSION = 3
"""The cluster version from which a composite passes the commands of SQL that name no part to its only database."""

CLEANUP_VERSION = 3
"""Members that support this cluster version refuse their clients' writes themselves while the cluster is full."""

KEY_EXPIRY_VERSION = 3
"""The cluster version from which the refusal of an idempotency key says when the next one expires."""

SQL_FUNCTIONS_VERSION = 3
"""The cluster version from which SQL has `REGEXP`, portable mathematical functions, and those of a subclass."""

HEADERS_VERSION = 3
"""The cluster version from which jobs and commands have headers. An older cluster drops them."""

SPARE_CONNECTIONS_VERSION = 3
"""Members that support this cluster version close the spare connection of a client when another client needs room."""

PACKAGES_VERSION = 4
"""The cluster version from which the name of a program can include a digest of its installed packages."""

DJANGO_PATTERNS_VERSION = 4
"""The cluster version from which Django's regular expressions match as they do in Python."""

FEWER_REFUSALS_VERSION = 4
"""The cluster version from which SQL runs some harmless statements that it has refused before."""
