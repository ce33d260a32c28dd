"""A web application whose scheduled job runs once per interval, however many hosts and workers there are.

    OCTOPII_CLUSTER=10.0.0.1:5001,10.0.0.2:5001,10.0.0.3:5001 uvicorn web_application:app --workers 4

One worker of all leads, and runs the job. The number of the last run is a key of the cluster, so the next leader
continues after it. No run is begun twice. One is lost only if it fails, if its worker crashes, or if the cluster
is gone for a minute just when it begins.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI

from octopii import Client

INTERVAL_SECONDS = float(os.environ.get("INTERVAL_SECONDS", "60"))


def write_line(line: str) -> None:
    """Add a line to the file."""
    with Path(os.environ.get("INVOICES", "invoices.txt")).open("a") as file:
        file.write(line)


async def send_invoices(run: int) -> None:
    """Do the work. This example writes a line to a file."""
    await asyncio.to_thread(write_line, f"{run} {os.getpid()}\n")


async def run_once(client: Client, run: int, last_revision: int) -> None:
    """Note that this run has begun, and do the work. Raises `Conflict` if another worker was first."""
    await client.kv.put("invoices/last-run", str(run), if_revision=last_revision, timeout=60)
    await send_invoices(run)


async def run_on_schedule(client: Client) -> None:
    """Run the job at each interval, for as long as this worker leads. After an exception, another worker does."""
    while True:
        last = await client.kv.get("invoices/last-run")
        run = int(time.time() // INTERVAL_SECONDS) if last is None else int(last.value) + 1
        await asyncio.sleep(run * INTERVAL_SECONDS - time.time())
        work = asyncio.create_task(run_once(client, run, 0 if last is None else last.revision))
        try:
            await asyncio.shield(work)
        finally:
            await asyncio.wait([work])  # a worker that is stopped finishes the run that it has begun


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    """Take part in the election for as long as the worker runs."""
    async with Client() as client:
        job = asyncio.create_task(client.election("invoices").run(lambda: run_on_schedule(client)))
        yield
        job.cancel()
        await asyncio.wait([job])


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def greet() -> dict[str, int]:
    """Answer requests, as every worker does."""
    return {"worker": os.getpid()}
