"""What callers of jobs may do, and what type checkers know of them."""

import asyncio
import subprocess
import sys

import pytest

from octopii import Client, PermissionDenied, Worker, task
from octopii.wire.access import ClientRole
from tests.node.certificates import Certificates
from tests.node.cluster import TIMEOUT, running

TYPED_PROGRAM = """
import asyncio
from typing import assert_type
from octopii import BlockingClient, Client, task

@task
def plain(order: int) -> str: return ""

@task(retries=1)
async def waiting(order: int) -> list[int]: return []

async def main(client: Client, blocking: BlockingClient) -> None:
    assert_type(await (await client.enqueue(plain, 7)).result(), str)
    assert_type(await (await client.enqueue(waiting.options(delay=1), order=7)).result(), list[int])
    assert_type(blocking.enqueue(waiting, 7).result(), list[int])
    assert_type(blocking.jobs.get(1, plain).result(), str)
    assert_type(plain(7), str)
    assert_type(await asyncio.create_task(waiting(7)), list[int])
    blocking.enqueue(plain, "7")  # type: ignore[arg-type]
    waiting.enqueue()  # type: ignore[call-arg]
    task(retry=1)  # type: ignore[call-overload]
"""


@pytest.mark.integration
def test_type_checkers_know_arguments_and_results(tmp_path):
    """In strict mode, mypy also reports an ignored error that it has not found."""
    (tmp_path / "program.py").write_text(TYPED_PROGRAM)
    checked = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", tmp_path / "program.py"], capture_output=True, text=True, check=False
    )
    assert checked.returncode == 0, checked.stdout


def test_a_reader_only_looks_at_jobs(tmp_path):
    """A worker with that role ends, instead of trying for ever."""
    one = task(name="one")(lambda: 1)

    async def main():
        certificates = Certificates(tmp_path / "certs")
        async with (
            running(tmp_path, 1, **certificates.node(1)) as cluster,
            Client(
                cluster.addresses[1], timeout=TIMEOUT, **certificates.client("client-w", ClientRole.WRITE)
            ) as writer,
            Client(cluster.addresses[1], timeout=TIMEOUT, **certificates.client("client-r", ClientRole.READ)) as reader,
        ):
            job = reader.jobs.get((await writer.enqueue(one)).id)
            for call in (reader.enqueue(one), job.cancel(), job.retry(), Worker(reader, one).run()):
                with pytest.raises(PermissionDenied):
                    await asyncio.wait_for(call, TIMEOUT)
            assert [each.state for each in await reader.jobs.list()] == ["queued"]
            async with Worker(writer, one):
                assert await job.result(TIMEOUT) == 1

    asyncio.run(main())
