"""An append-only audit log, replicated on three nodes.

    python audit_log.py

The program writes events through all three nodes at the same time. Then it stops the leader and continues to write
through the other two. In the end the log holds every event once, and the ids have no gaps.
"""

import asyncio
import contextlib
import json
import tempfile
from collections.abc import AsyncIterator

from octopii import Client, Config, OctopiiNode
from octopii.machines import EventLogStateMachine

addresses = ["127.0.0.1:5101", "127.0.0.1:5102", "127.0.0.1:5103"]
page_size = 50


async def log(node: OctopiiNode, user: str, actions: int) -> None:
    """Log several actions of one user, in sequence."""
    for number in range(1, actions + 1):
        await node.propose(f"LOG\t{user}\tupdate\trecord {number}")


async def events(client: Client) -> AsyncIterator[dict[str, object]]:
    """Yield all events, oldest first; reads one page at a time."""
    start = 1
    while batch := json.loads(await client.query(f"QUERY\t{start}\t{page_size}")):
        for event in batch:
            yield event
        start = batch[-1]["id"] + 1


async def main() -> None:
    """Run three nodes in one process; in production each runs on its own host."""
    async with contextlib.AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())  # use a permanent directory in production
        nodes = [
            OctopiiNode(
                Config(
                    members=addresses,
                    bind_addr=address,
                    data_dir=f"{directory}/node-{number}",
                    election_timeout=0.5,
                ),
                EventLogStateMachine(),
            )
            for number, address in enumerate(addresses, start=1)
        ]
        for node in nodes:
            await stack.enter_async_context(node)
        client = await stack.enter_async_context(Client(addresses))

        await asyncio.gather(*(log(node, user, 40) for node, user in zip(nodes, ("ann", "bob", "eve"), strict=True)))
        print("logged 120 events")

        leader = next(node for node in nodes if node.is_leader)
        rest = [node for node in nodes if node is not leader]
        await leader.shutdown()
        print("stopped the leader")
        await asyncio.gather(*(log(node, user, 10) for node, user in zip(rest, ("ann", "bob"), strict=True)))

        logged = [event async for event in events(client)]
        assert [event["id"] for event in logged] == list(range(1, 141))
        by_user = {user: sum(event["user"] == user for event in logged) for user in ("ann", "bob", "eve")}
        print(f"the log has {len(logged)} events without gaps: {by_user}")


if __name__ == "__main__":
    asyncio.run(main())
