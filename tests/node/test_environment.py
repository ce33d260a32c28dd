"""Clients without addresses read the same environment variables as the command line."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine

from octopii import BlockingClient, BlockingNode, Client, Config, ConfigError, sql
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke


def test_the_environment_names_the_cluster(
    octopii_cluster: Callable[..., LocalCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both clients, both connections for SQL and SQLAlchemy reach it."""
    monkeypatch.setenv("OCTOPII_CLUSTER", octopii_cluster(sql.SqliteStateMachine, nodes=1).addresses[1])

    async def write() -> None:
        async with Client() as client, sql.connect_async(autocommit=True) as db:
            await client.kv.put("a", "1")
            await db.execute("CREATE TABLE job AS SELECT 7")

    asyncio.run(write())
    with BlockingClient() as client, closing(sql.connect()) as db:
        assert client.kv.delete("a")
        assert db.execute("SELECT * FROM job").fetchall() == [(7,)]
    with create_engine("sqlite+octopii://", poolclass=NullPool).connect() as connection:
        assert connection.exec_driver_sql("SELECT * FROM job").scalar() == 7


@pytest.mark.slow
def test_the_environment_names_the_certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A client reaches a node with TLS. An argument replaces its variable."""
    monkeypatch.chdir(tmp_path)
    for command in ("init", "issue node-1", "issue client-web --role write"):
        assert invoke("certs", *command.split()).returncode == 0
    config = Config(
        bind_addr="127.0.0.1:0",
        data_dir="node",
        is_initial_leader=True,
        tls_ca_file="certs/ca.pem",
        tls_certificate_file="certs/node-1.pem",
        tls_key_file="certs/node-1.key",
    )
    with BlockingNode(config, KvStateMachine()) as node:
        monkeypatch.setenv("OCTOPII_CLUSTER", node.address)
        for name, file in {"CA": "ca.pem", "CERT": "client-web.pem", "KEY": "client-web.key"}.items():
            monkeypatch.setenv(f"OCTOPII_TLS_{name}", f"certs/{file}")
        with BlockingClient() as client:
            assert client.propose("SET a 1") == b"OK"
        monkeypatch.setenv("OCTOPII_TLS_KEY", "missing")
        with BlockingClient(tls_key_file="certs/client-web.key") as client:
            assert client.query("GET a") == b"1"


def test_a_client_guesses_no_address() -> None:
    """A setting that was forgotten must not lead to another cluster."""
    with pytest.raises(ConfigError, match="set OCTOPII_CLUSTER"):
        Client()


def test_a_url_is_no_address() -> None:
    """The error says what to leave out."""
    with pytest.raises(ConfigError, match="without http://"):
        Client("http://127.0.0.1:5001")


@pytest.mark.parametrize("name", ["OCTOPII_CLUSTER", "OCTOPII_TLS_CA"])
def test_a_wrong_variable_is_named(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not matter to a client with addresses."""
    monkeypatch.setenv("OCTOPII_CLUSTER", "127.0.0.1:2")
    monkeypatch.setenv(name, "wrong")
    with pytest.raises(ConfigError, match=name):
        Client()
    assert "127.0.0.1:1" in repr(Client("127.0.0.1:1"))
