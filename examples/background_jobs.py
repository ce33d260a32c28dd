"""Keep side effects out of commands: an order enqueues its receipt, and a worker sends it.

    python background_jobs.py

A command runs on every replica, and again when a node replays its log. A mail sent there would be sent several times.
The job exists once, and only if the command succeeds. It runs at least once, so its id goes along with the mail, and
the receiver can detect duplicates. In production, `octopii worker background_jobs` runs on as many hosts as needed.
"""

import asyncio
import tempfile

from octopii import CommandError, Config, OctopiiNode, Replicated, Worker, command, current_job, task


@task(retries=5, backoff=0.1, timeout=60, queue="mail")
def send_receipt(order: int) -> str:
    """Send a mail. The first try fails, as mail servers do."""
    job = current_job()
    if job.attempt == 1:
        raise ConnectionError("the mail server is busy")
    return f"sent the receipt of order {order} in attempt {job.attempt}"  # with job.id as its Message-ID


class Shop(Replicated):
    """Sells what it has."""

    left: int = 1

    @command
    def buy(self, order: int) -> None:
        """Sell one item."""
        send_receipt.enqueue(order)
        if not self.left:
            raise CommandError("sold out")
        self.left -= 1


async def main() -> None:
    """Run a node and a worker in one process."""
    with tempfile.TemporaryDirectory() as directory:  # use a permanent directory in production
        config = Config(members=["127.0.0.1:5121"], bind_addr="127.0.0.1:5121", data_dir=directory)
        async with OctopiiNode(config, Shop()) as node, Worker(node, send_receipt):
            for order in (1, 2):
                try:
                    await node.call(Shop.buy, order)
                except CommandError as error:
                    print(f"order {order}: {error}")
            for job in await node.jobs.list():
                print(await node.jobs.get(job.id, send_receipt).result(timeout=30))


if __name__ == "__main__":
    asyncio.run(main())
