"""A service registry on three nodes.

    python service_registry.py

Services register and then send heartbeats. The registry removes a service when its heartbeats stop. Expiry depends on
replicated time and happens in a log entry, so all replicas remove the service at the same log index.
"""

import asyncio
import contextlib
import tempfile

from octopii import Client, Config, OctopiiNode
from octopii.machines import RegistryStateMachine

addresses = ["127.0.0.1:5081", "127.0.0.1:5082", "127.0.0.1:5083"]
expiry_seconds = 1.5
heartbeat_seconds = 0.3


async def serve(name: str, address: str, port: int, zone: str) -> None:
    """Register a service and send heartbeats until cancelled; registers again if the service has expired."""
    async with Client(addresses) as client:
        is_registered = False
        while True:
            if not is_registered:
                await client.propose(f"REGISTER {name} {address} {port} zone={zone}")
            await asyncio.sleep(heartbeat_seconds)
            is_registered = await client.propose(f"HEARTBEAT {name}") == b"OK"


async def find(client: Client, name: str) -> str:
    """Return the address and port of a service, or NOT_FOUND."""
    return (await client.query(f"LOOKUP {name}")).decode()


async def wait_for(client: Client, name: str, *, there: bool) -> str:
    """Wait until a service is registered, or until it is removed."""
    async with asyncio.timeout(30):
        while True:
            found = await find(client, name)
            if (found != "NOT_FOUND") is there:
                return found
            await asyncio.sleep(0.1)


async def main() -> None:
    """Run three nodes and two services in one process; in production each has its own."""
    async with contextlib.AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())  # use a permanent directory in production
        nodes = [
            OctopiiNode(
                Config(
                    members=addresses,
                    bind_addr=address,
                    data_dir=f"{directory}/node-{number}",
                    compact_interval=0.5,  # seconds between two checks for expired services
                ),
                RegistryStateMachine(expiry_seconds=expiry_seconds),
            )
            for number, address in enumerate(addresses, start=1)
        ]
        for node in nodes:
            await stack.enter_async_context(node)
        client = await stack.enter_async_context(Client(addresses))

        web = asyncio.create_task(serve("web", "10.0.0.1", 80, zone="a"))
        database = asyncio.create_task(serve("database", "10.0.0.2", 5432, zone="b"))
        for name in ("web", "database"):
            print(f"{name} is at {await wait_for(client, name, there=True)}")

        web.cancel()  # simulates a crash of the service
        print("web has stopped sending heartbeats")
        await wait_for(client, "web", there=False)
        print(f"web: {await find(client, 'web')}, database: {await find(client, 'database')}")

        database.cancel()
        await asyncio.gather(web, database, return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(main())
