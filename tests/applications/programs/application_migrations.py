"""Runs all migrations of an application on `SUITE_DATABASE`: `python -m application_migrations KIND`.

It records each migration that has run, and then each table with its number of rows, its definition and its indexes.
"""

import json
import os
import subprocess
import sys
from contextlib import closing

from sqlalchemy import create_engine

URL = os.environ["SUITE_URL"]

# JupyterHub's migrations begin with a database that exists, and its distribution has none. These are the tables and
# columns that they need.
OLD_HUB = """
    CREATE TABLE hubs (id INTEGER PRIMARY KEY);
    CREATE TABLE proxies (id INTEGER PRIMARY KEY);
    CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT UNIQUE, _server_id INTEGER);
    CREATE TABLE groups (id INTEGER PRIMARY KEY, name TEXT UNIQUE);
    CREATE TABLE services (id INTEGER PRIMARY KEY, name TEXT UNIQUE);
    CREATE TABLE spawners (id INTEGER PRIMARY KEY, user_id INTEGER REFERENCES users (id), server_id INTEGER);
    CREATE TABLE api_tokens (id INTEGER PRIMARY KEY, user_id INTEGER REFERENCES users (id));
    CREATE TABLE oauth_clients (id INTEGER PRIMARY KEY, identifier TEXT UNIQUE);
    CREATE TABLE oauth_codes (id INTEGER PRIMARY KEY);
    CREATE TABLE oauth_access_tokens (id INTEGER PRIMARY KEY);
    INSERT INTO users VALUES (1, 'ann', 1), (2, 'bob', NULL);
    INSERT INTO services VALUES (1, 'mail');
    INSERT INTO spawners VALUES (1, 1, 1), (2, 2, NULL);
"""

TABLES = """
    SELECT tbl_name, group_concat(sql, '; ') FROM (SELECT * FROM sqlite_master ORDER BY name)
    WHERE tbl_name NOT GLOB 'sqlite_*' GROUP BY tbl_name
"""


def record(name, error=None):
    with open(os.environ["SUITE_RESULTS"], "a", encoding="utf-8") as file:
        print(json.dumps([name, "failed" if error else "passed", repr(error)]), file=file)


def migrate_django():
    import django
    from django.core.management import call_command
    from django.db import connection
    from django.db.migrations.recorder import MigrationRecorder

    django.setup()
    call_command("migrate", skip_checks=True)
    for application, name in MigrationRecorder(connection).applied_migrations():
        record(f"migration {application}.{name}")


def upgrade(config, first):
    """Run the revisions of Alembic after `first`. If one fails, continue with the next."""
    from alembic import command, script

    command.stamp(config, first)
    for each in reversed(list(script.ScriptDirectory.from_config(config).iterate_revisions("head", first))):
        try:
            command.upgrade(config, each.revision)
        except Exception as error:  # noqa: BLE001
            record(f"migration {each.revision}", error)
            command.stamp(config, each.revision)
        else:
            record(f"migration {each.revision}")


def migrate_optuna():
    """The distribution has a database of Optuna 0.9, with studies."""
    import optuna
    from alembic.config import Config

    old, database = "tests/storages_tests/rdb_tests/test_upgrade_assets/0.9.0.a.db", os.environ["SUITE_DATABASE"]
    restore = [sys.executable, "-m", "octopii", "sql", "--cluster", database, f".restore {old}"]
    subprocess.run(restore if URL.startswith("sqlite+octopii") else ["cp", old, database], check=True)
    directory = os.path.join(os.path.dirname(optuna.__file__), "storages", "_rdb")
    config = Config(os.path.join(directory, "alembic.ini"))
    config.set_main_option("script_location", os.path.join(directory, "alembic"))
    config.set_main_option("sqlalchemy.url", URL)
    upgrade(config, "v0.9.0.a")


def migrate_jupyterhub():
    from alembic.config import Config
    from jupyterhub.dbutil import write_alembic_ini

    with closing(create_engine(URL).raw_connection()) as connection:
        connection.executescript(OLD_HUB)
    write_alembic_ini("alembic.ini", URL)
    upgrade(Config("alembic.ini"), "base")


def migrate_mlflow():
    """MLflow migrates an empty database when it opens it."""
    import mlflow
    from alembic.script import ScriptDirectory

    mlflow.MlflowClient(URL).search_experiments()
    with create_engine(URL).connect() as connection:
        reached = connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar_one()
    scripts = ScriptDirectory(os.path.join(os.path.dirname(mlflow.__file__), "store", "db_migrations"))
    for each in scripts.iterate_revisions(reached, "base"):
        record(f"migration {each.revision}")


def record_tables():
    with create_engine(URL).connect() as connection:
        for name, definition in connection.exec_driver_sql(TABLES).all():
            count = connection.exec_driver_sql(f'SELECT count(*) FROM "{name}"').scalar()
            lines = sorted(line.strip(", \t") for line in definition.splitlines())  # Alembic keeps constraints in a set
            record(f"table {name} with {count} rows: {' '.join(lines)}")


if __name__ == "__main__":
    kinds = {
        "django": migrate_django,
        "optuna": migrate_optuna,
        "jupyterhub": migrate_jupyterhub,
        "mlflow": migrate_mlflow,
    }
    kinds[sys.argv[1]]()
    record_tables()
