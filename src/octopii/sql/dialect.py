"""The SQLAlchemy dialect `sqlite+octopii`, which SQLAlchemy finds by itself.

    create_engine("sqlite+octopii://10.0.0.1:5001")                       one address is enough to reach a cluster
    create_engine("sqlite+octopii:///10.0.0.1:5001,10.0.0.2:5001")        several: three slashes, as for a file
    create_engine(..., connect_args={"timeout": 5, "tls_ca_file": ...})   the arguments of `octopii.sql.connect`

Everything else is what SQLAlchemy does for SQLite. `Session.commit` may raise `OperationalError` with "serialization
failure": repeat the whole transaction then.
"""

import os
from types import ModuleType
from typing import Any

from sqlalchemy import URL, exc, pool, util
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite


class OctopiiDialect(SQLiteDialect_pysqlite):
    """SQLite on a cluster. The isolation level is SERIALIZABLE, or AUTOCOMMIT for single statements."""

    driver = "octopii"
    supports_statement_cache = True

    @classmethod
    def import_dbapi(cls) -> ModuleType:
        """Return `octopii.sql`."""
        from octopii import sql

        return sql

    @classmethod
    def get_pool_class(cls, url: URL) -> type[pool.Pool]:
        """Return a pool that threads share."""
        return pool.QueuePool

    def create_connect_args(self, url: URL) -> Any:
        """Return the arguments of `octopii.sql.connect`. Raises `ArgumentError` without an address."""
        host = f"[{url.host}]" if ":" in (url.host or "") else url.host
        addresses = f"{host}:{url.port or 5001}" if host else url.database
        if not addresses and not os.environ.get("OCTOPII_CLUSTER"):
            raise exc.ArgumentError(f"{url} names no node: use sqlite+octopii://HOST:PORT, or set OCTOPII_CLUSTER")
        options: dict[str, Any] = dict(url.query)
        for name, kind in (("timeout", float), ("foreign_keys", bool), ("autocommit", bool)):
            util.coerce_kw_type(options, name, kind)
        return [addresses or None], options

    def on_connect(self) -> None:  # type: ignore[override]
        """Define no functions: all members would need the same ones."""

    def get_schema_names(self, connection: Any, **kw: Any) -> list[str]:
        """Return the name of the one database."""
        return ["main"]

    def get_isolation_level_values(self, dbapi_conn: Any) -> list[Any]:
        """Return the isolation levels."""
        return ["SERIALIZABLE", "AUTOCOMMIT"]

    def get_default_isolation_level(self, dbapi_conn: Any) -> Any:
        """Return SERIALIZABLE."""
        return "SERIALIZABLE"

    def get_isolation_level(self, dbapi_connection: Any) -> Any:
        """Return the isolation level of a connection."""
        return "AUTOCOMMIT" if dbapi_connection.autocommit else "SERIALIZABLE"

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        """Set the isolation level of a connection."""
        dbapi_connection.autocommit = level == "AUTOCOMMIT"

    def detect_autocommit_setting(self, dbapi_conn: Any) -> bool:
        """Whether each statement is a transaction of its own."""
        return bool(dbapi_conn.autocommit)
