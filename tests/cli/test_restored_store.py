"""The built-in store after a restore: nothing is lost, no revision is used twice, and old clients notice."""

import asyncio
from pathlib import Path

import pytest

from octopii import BlockingClient, Client, LockLost, WrongCluster
from tests.cli.processes import octopii
from tests.node.cluster import free_addresses
from tests.support.processes import Server

TTL = 2.0
SETTINGS = "election_timeout = 0.2\nheartbeat_interval = 0.04\n"


async def lead_until_the_cluster_is_replaced(address: str, has_begun: asyncio.Event) -> None:
    """Take part in an election."""

    async def job() -> None:
        has_begun.set()
        await asyncio.sleep(60.0)

    async with Client(address) as client:
        await client.election("jobs", ttl=TTL).run(job)


@pytest.mark.integration
def test_a_restored_cluster_continues_with_keys_and_locks(tmp_path: Path) -> None:
    """A lock of the old cluster is free after its ttl, and the next holder has a higher token."""
    (tmp_path / "settings.toml").write_text(SETTINGS)
    (address,) = free_addresses(1)
    arguments: list[object] = ["--bind", address, "--config", tmp_path / "settings.toml"]
    old = Server([*arguments, "--data-dir", tmp_path / "old", "--initial-leader"], tmp_path / "old.log")
    new = Server([*arguments, "--data-dir", tmp_path / "new", "--restore", tmp_path / "saved"], tmp_path / "new.log")
    old.start()

    async def main() -> tuple[int, int]:
        has_begun = asyncio.Event()
        leader = asyncio.create_task(lead_until_the_cluster_is_replaced(address, has_begun))
        await has_begun.wait()
        async with Client(address) as client:
            revision = await client.kv.put("a", "1")
            with pytest.raises(LockLost):  # noqa: PT012
                async with client.lock("report", ttl=TTL) as lock:
                    token = lock.token
                    saved = await asyncio.to_thread(
                        octopii, "snapshot", "save", "--cluster", address, tmp_path / "saved"
                    )
                    assert saved.returncode == 0, saved.stderr
                    revision = max(revision, await client.kv.put("after the backup", ""))
                    await asyncio.to_thread(old.end)
                    await asyncio.to_thread(new.start)
                    await asyncio.sleep(60.0)
            with pytest.raises(WrongCluster):
                await client.kv.get("a")
        with pytest.raises(WrongCluster):
            await leader
        return revision, token

    try:
        revision, token = asyncio.run(main())
        with BlockingClient(address) as client:
            item = client.kv.get("a")
            assert item is not None
            assert item.value == b"1"
            assert client.kv.get("after the backup") is None
            assert client.kv.put("b", "") > revision
            with client.lock("report", ttl=TTL, timeout=20.0) as lock:
                assert lock.token > max(token, revision)
    finally:
        old.close()
        new.close()
