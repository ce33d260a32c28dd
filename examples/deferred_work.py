"""Keep side effects out of `apply`: the state machine queues mails, and a worker sends them.

`apply` runs on every replica, and again when a node replays its log. A mail sent there would be sent several times. So
the state machine only stores the mail. A worker claims it with one command, sends it, and reports it with another.

If the worker dies before it has reported, another worker can claim the mail when the lease has expired. So each mail is
sent at least once. Send a unique key with it (here its number), so that the receiver can detect duplicates.
"""

import asyncio

from octopii import Config, OctopiiNode, TypedStateMachine, command, query

lease_seconds = 30.0


class Outbox(TypedStateMachine, transactional=True):
    """Mails by number: the texts that are not sent yet, and when the lease of each claimed mail ends."""

    next_number: int = 1
    waiting: dict[int, str]
    claimed_until: dict[int, float]

    @command
    def write(self, text: str) -> int:
        """Queue a mail and return its number."""
        number, self.next_number = self.next_number, self.next_number + 1
        self.waiting[number] = text
        return number

    @command
    def claim(self) -> tuple[int, str] | None:
        """Claim the next free mail and return its number and text, or None."""
        now = self.clock.monotonic()  # replicated seconds: the same on every replica
        for number, text in self.waiting.items():
            if self.claimed_until.get(number, 0.0) <= now:
                self.claimed_until[number] = now + lease_seconds
                return number, text
        return None

    @command
    def sent(self, number: int) -> bool:
        """Mark a mail as sent; returns False if it already was."""
        self.claimed_until.pop(number, None)
        return self.waiting.pop(number, None) is not None

    @query
    def left(self) -> int:
        """Return the number of unsent mails."""
        return len(self.waiting)


async def work(node: OctopiiNode) -> None:
    """Send mails until none is left; a worker may run next to any node."""
    while (mail := await node.call(Outbox.claim)) is not None:
        number, text = mail
        print(f"sending mail {number}: {text}")
        await node.call(Outbox.sent, number)


async def main() -> None:
    """Queue two mails and send them."""
    config = Config(bind_addr="127.0.0.1:5021", data_dir="outbox-data", is_initial_leader=True)
    async with OctopiiNode(config, Outbox()) as node:
        for text in ("we received your order", "your order has been shipped"):
            await node.call(Outbox.write, text)
        await work(node)
        print("left:", await node.call(Outbox.left))


if __name__ == "__main__":
    asyncio.run(main())
