"""Programs of others that use SQL: SQLAlchemy's own tests for dialects, Alembic and pandas."""

import os
import re
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import Column, ForeignKey, String, create_engine, event, func, insert, select, text
from sqlalchemy.engine import Engine
from sqlalchemy.exc import OperationalError, ProgrammingError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from octopii.sql import SqliteStateMachine
from octopii.testing.cluster import LocalCluster

StartCluster = Callable[..., LocalCluster]

MIN_SHARE = 0.97
"""Of the tests that pass with plain SQLite, how many have to pass with a replicated one."""

# SQLAlchemy's suite is a plugin of pytest, with options and fixtures of its own. So it runs in a process of its own.
SUITE = {
    "conftest.py": """
import pytest
from sqlalchemy.testing import provision
import sqlalchemy.dialects.sqlite.provision
del provision.post_configure_engine.fns["sqlite"]  # attaches a second database
provision.upsert.fns["octopii"] = provision.upsert.fns["sqlite"]
provision.generate_driver_url.fns["octopii"] = lambda url, *_: url
# The suite knows no URL that is blocking and asynchronous at once.
sqlalchemy.dialects.registry.register("octopii.asyncio", "octopii.sql.dialect", "AsyncLockingDialect")
pytest.register_assert_rewrite("sqlalchemy.testing.assertions")
from sqlalchemy.testing.plugin.pytestplugin import *
""",
    "requirements.py": """
from sqlalchemy.testing import exclusions
from sqlalchemy.testing.requirements import SuiteRequirements

class Requirements(SuiteRequirements):
    pass

# Run everything that SQLite may be able to do. What fails with plain SQLite does not count.
EXCLUDED = ("schemas", "cross_schema", "temp", "materialized", "comment", "identity", "unique_index_reflect")
for name, value in vars(SuiteRequirements).items():
    if isinstance(value, property):
        excluded = any(word in name for word in EXCLUDED)
        setattr(Requirements, name, exclusions.closed() if excluded else exclusions.open())
""",
    "setup.cfg": """
[tool:pytest]
addopts = --tb=native -q -p no:warnings -p no:randomly -p no:xdist -p no:octopii -p no:timeout
python_files = test_suite.py
[sqla_testing]
requirement_cls = requirements:Requirements
profile_file = profiles.txt
""",
    "test_suite.py": "from sqlalchemy.testing.suite import *\n",
}


# What `alembic init` writes, without its comments.
ALEMBIC_ENVIRONMENT = """
from alembic import context
from sqlalchemy import engine_from_config, pool

engine = engine_from_config(context.config.get_section("alembic"), prefix="sqlalchemy.", poolclass=pool.NullPool)
with engine.connect() as connection:
    context.configure(connection=connection)
    with context.begin_transaction():
        context.run_migrations()
"""

# SQLite cannot change the type of a column, so Alembic copies the table and drops the old one.
ALEMBIC_REVISION = """
import sqlalchemy
from alembic import op

revision, down_revision = "r{number}", {previous!r}

def upgrade():
    with op.batch_alter_table("user") as batch:
        batch.add_column(sqlalchemy.Column("extra{number}", sqlalchemy.Integer))
        batch.alter_column("name", type_=sqlalchemy.String(60 + {number}))

def downgrade():
    with op.batch_alter_table("user") as batch:
        batch.drop_column("extra{number}")
"""


def run_suite(directory: Path, url: str) -> set[str]:
    """Run SQLAlchemy's tests for dialects; returns the names of those that passed."""
    directory.mkdir()
    for name, content in SUITE.items():
        (directory / name).write_text(content)
    command = [sys.executable, "-m", "pytest", "-c", "setup.cfg", "-rA", "--dburi", url]
    found = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    (directory / "output.txt").write_text(found.stdout + found.stderr)
    # Names of classes end with the driver and its version.
    return {re.sub(r"_sqlite\+.*?::", "::", name) for name in re.findall(r"^PASSED (.+)$", found.stdout, re.MULTILINE)}


def configure_alembic(engine, directory, environment):
    """Return the configuration of ten batch migrations."""
    from alembic.config import Config

    (directory / "versions").mkdir()
    (directory / "env.py").write_text(environment)
    for number in range(10):
        revision = ALEMBIC_REVISION.format(number=number, previous=f"r{number - 1}" if number else None)
        (directory / "versions" / f"r{number}.py").write_text(revision)
    config = Config()
    config.set_main_option("script_location", str(directory))
    config.set_main_option("sqlalchemy.url", engine.url.render_as_string().replace("%", "%%"))
    return config


class Base(DeclarativeBase):
    """The tables of the example."""


class User(Base):
    """A user with orders."""

    __tablename__ = "user"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(50), unique=True)
    orders: Mapped[list["Order"]] = relationship(back_populates="user", cascade="all, delete-orphan")


class Order(Base):
    """An order of a user."""

    __tablename__ = "order"
    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[str]
    at: Mapped[str] = mapped_column(server_default=func.current_timestamp())
    user_id: Mapped[int] = mapped_column(ForeignKey("user.id", ondelete="CASCADE"))
    user: Mapped[User] = relationship(back_populates="orders")


@pytest.fixture
def engine(octopii_cluster: StartCluster, request: pytest.FixtureRequest) -> Iterator[Engine]:
    """An engine for a cluster with the tables, and without foreign keys. The parameter is `SCHEME[?OPTION]`."""
    addresses = octopii_cluster(SqliteStateMachine).addresses.values()
    scheme, _, option = request.param.partition("?")
    engine = create_engine(f"{scheme}:///{','.join(addresses)}?timeout=30&{option}")
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["sqlite+octopii"], indirect=True)
def test_relations_of_the_orm(engine: Engine) -> None:
    """Objects with relations are stored, loaded, changed and deleted. A lost update is a serialization failure."""
    with Session(engine) as session:
        session.add(User(name="ann", orders=[Order(item="pear"), Order(item="plum")]))
        session.add(User(name="bob"))
        session.commit()
    with Session(engine) as one, Session(engine) as other:
        for number, session in enumerate((one, other)):
            user = session.scalars(select(User).where(User.name == "bob")).one()
            user.orders.append(Order(item=f"item {number}"))
        one.commit()
        with pytest.raises(OperationalError, match="serialization failure"):
            other.commit()
    with Session(engine) as session:
        ann = session.scalars(select(User).where(User.name == "ann")).one()
        assert [order.item for order in ann.orders] == ["pear", "plum"]
        session.delete(ann)
        session.commit()
        assert session.scalars(select(Order.item)).all() == ["item 0"]


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["octopii", "sqlite+octopii"], indirect=True)
def test_a_migration_of_alembic(engine: Engine) -> None:
    """Alembic finds what differs from the models, and its operations change a table that has rows."""
    from alembic.autogenerate import compare_metadata  # here, because only `make integration` installs it
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    with engine.begin() as connection:
        context = MigrationContext.configure(connection)
        assert compare_metadata(context, Base.metadata) == []
        connection.execute(insert(User).values(name="ann"))
        connection.execute(insert(Order).values(item="pear", user_id=1))
        operations = Operations(context)
        operations.add_column("user", Column("town", String(20), server_default="Rome"))
        with operations.batch_alter_table("user") as batch:
            batch.alter_column("town", new_column_name="city", nullable=False)
        operations.create_index("user_city", "user", ["city"])
    with engine.connect() as connection:
        assert connection.execute(text("SELECT name, city FROM user")).all() == [("ann", "Rome")]
        assert connection.scalars(select(Order.item)).all() == ["pear"]  # although the batch has dropped "user"
        found = compare_metadata(MigrationContext.configure(connection), Base.metadata)
        assert {difference[0] for difference in found} == {"remove_index", "remove_column"}


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["octopii"], indirect=True)
def test_alembic_beside_a_writer(engine: Engine, tmp_path: Path) -> None:
    """Ten migrations each copy a table into which a program inserts. Neither of them fails, and no row is lost."""
    from alembic import command

    config = configure_alembic(engine, tmp_path, ALEMBIC_ENVIRONMENT)
    names: list[str] = []
    has_written, is_over = threading.Event(), threading.Event()

    def write() -> None:
        while not is_over.is_set():
            with Session(engine) as session, session.begin():
                session.add(User(name=(name := f"user {len(names)}")))
            names.append(name)
            has_written.set()

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            for _ in range(10):
                has_written.clear()
                assert has_written.wait(60)
                command.upgrade(config, "+1")
        finally:
            is_over.set()
            writer.result()
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT version_num FROM alembic_version")) == "r9"
        assert connection.scalars(text("SELECT name FROM user WHERE extra9 IS NULL ORDER BY id")).all() == names


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["octopii"], indirect=True)
def test_alembic_goes_up_and_down_without_a_choice_of_foreign_keys(engine, tmp_path):
    """The way down deletes from its table of versions. The child row stays."""
    from alembic import command

    with Session(engine) as session, session.begin():
        session.add(User(name="ann", orders=[Order(item="pear")]))
    config = configure_alembic(engine, tmp_path, ALEMBIC_ENVIRONMENT)
    command.upgrade(config, "+1")
    command.downgrade(config, "base")
    with engine.connect() as connection:
        assert connection.scalars(select(Order.item)).all() == ["pear"]


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["octopii", "sqlite+octopii", "sqlite+octopii?transactions=locking"], indirect=True)
def test_a_hook_on_all_engines_stops_a_batch_migration_until_the_step_of_the_manual(engine, tmp_path):
    """The child row stays."""
    from alembic import command

    def turn_on(connection, _record):
        if isinstance(connection, sqlite3.Connection):
            connection.execute("PRAGMA foreign_keys=ON")

    with Session(engine) as session, session.begin():
        session.add(User(name="ann", orders=[Order(item="pear")]))
    step = 'connection.exec_driver_sql("PRAGMA foreign_keys=OFF"); connection.commit(); context.configure'
    config = configure_alembic(engine, tmp_path, ALEMBIC_ENVIRONMENT)
    event.listen(Engine, "connect", turn_on)
    try:
        with pytest.raises(ProgrammingError, match="'user' was not dropped"):
            command.upgrade(config, "+1")
        with engine.begin() as connection:
            connection.exec_driver_sql("DROP TABLE IF EXISTS _alembic_tmp_user")
        (tmp_path / "env.py").write_text(ALEMBIC_ENVIRONMENT.replace("context.configure", step))
        command.upgrade(config, "+1")
    finally:
        event.remove(Engine, "connect", turn_on)
    with engine.connect() as connection:
        assert connection.execute(text('SELECT extra0, item FROM user, "order"')).all() == [(None, "pear")]


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["octopii", "sqlite+octopii"], indirect=True)
def test_frames_of_pandas(engine: Engine) -> None:
    """`to_sql` writes a frame of 12 MB in one transaction, and `read_sql` returns it, whole or in chunks."""
    import pandas

    frame = pandas.DataFrame([(n, n / 7, f"{n:0100}") for n in range(100_000)], columns=["n", "x", "name"])
    frame.to_sql("frame", engine, index=False)
    assert pandas.read_sql("SELECT * FROM frame ORDER BY n", engine).equals(frame)
    chunks = pandas.read_sql_table("frame", engine, chunksize=30_000)
    assert pandas.concat(chunks, ignore_index=True).equals(frame)


@pytest.mark.integration
@pytest.mark.parametrize("version", ["2.0.40", "2.0.59"])
def test_earlier_versions_of_sqlalchemy(version: str) -> None:
    """The tests of the dialect pass with the versions that `make integration` installs beside the current one."""
    environment = os.environ | {"PYTHONPATH": str(Path(sys.prefix, "sqlalchemy", version))}
    check = f"import sqlalchemy; assert sqlalchemy.__version__ == {version!r}, 'run make integration'"
    for arguments in (
        ["-c", check],
        [
            "-m",
            "pytest",
            "-q",
            "tests/sql/test_dialect.py",
            "tests/sql/test_existing_software.py",
            "tests/sql/test_detached.py",
        ],
    ):
        subprocess.run([sys.executable, *arguments], cwd=Path(__file__).parents[2], env=environment, check=True)


@pytest.mark.xdist_group("processors")
@pytest.mark.parametrize(
    "scheme",
    [
        pytest.param("octopii", marks=pytest.mark.integration),
        pytest.param("octopii+asyncio", marks=pytest.mark.heavy),
        pytest.param("sqlite+octopii", marks=pytest.mark.heavy),
    ],
)
def test_the_suite_of_sqlalchemy(octopii_cluster: StartCluster, tmp_path: Path, scheme: str) -> None:
    """At least 97 % of the tests that pass with plain SQLite pass with a cluster."""
    plain = run_suite(tmp_path / "plain", "sqlite:///plain.db")
    assert len(plain) > 1100  # fewer if the tests of reflection cannot create their tables
    cluster = octopii_cluster(SqliteStateMachine, nodes=1)
    replicated = run_suite(tmp_path / "replicated", f"{scheme}://{cluster.addresses[1]}")
    print(f"plain SQLite: {len(plain)} tests passed; replicated: {len(replicated & plain)} of them")
    assert len(replicated & plain) >= MIN_SHARE * len(plain), sorted(plain - replicated)
