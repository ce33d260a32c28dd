"""A `SqliteStateMachine` that a test calls without a cluster."""

from typing import Any

from octopii.sql import SqliteStateMachine
from octopii.sql.messages import (
    Execute,
    Query,
    Read,
    Result,
    Statement,
    Transaction,
    Try,
    decode_reply,
    encode,
)
from octopii.testing import ManualClock

SEED = 7
"""That of the transactions that `Member.begin` tries."""


class Member:
    """A state machine that has committed some statements."""

    def __init__(self, *statements: str, cls: type[SqliteStateMachine] = SqliteStateMachine) -> None:
        self.state_machine = cls()
        self.state_machine.use_clock(ManualClock())
        for sql in statements:
            reply = self.execute(sql)
            assert isinstance(reply, Result), reply

    @property
    def environment(self):
        """What the state machine shares with its node, such as the cluster version."""
        return self.state_machine.clock.octopii_environment

    def execute(self, *statements: str | Statement) -> Any:
        """Commit statements as one transaction."""
        command = Execute([Statement(one) if isinstance(one, str) else one for one in statements])
        return decode_reply(self.state_machine.apply(encode(command)))

    def query(self, query: Query) -> Any:
        """Return the reply to a query."""
        return decode_reply(self.state_machine.query(encode(query)))

    def read(self, sql: str) -> Any:
        """Read outside of a transaction."""
        return self.query(Read(Statement(sql)))

    def begin(self, sql: str) -> Any:
        """Try the first statement of a transaction."""
        return self.query(Try(Transaction(0.0, SEED, [Statement(sql)], []))).result

    def restored(self) -> "Member":
        """Return a member that starts from a snapshot of this one."""
        other = Member(cls=type(self.state_machine))
        other.state_machine.restore(memoryview(b"".join(self.state_machine.snapshot()())))
        return other

    def restart(self) -> None:
        """Continue from a snapshot of this member."""
        self.state_machine.restore(memoryview(b"".join(self.state_machine.snapshot()())))


def execute(sql: str) -> bytes:
    """Encode the command of a single statement."""
    return encode(Execute([Statement(sql)], foreign_keys=True))


def pretend_cluster_version(patch, cluster, version):
    """Let the databases of a running cluster follow the rules of an earlier cluster version."""
    for node in cluster.nodes.values():
        patch.setattr(node._thread.state_machine.clock.octopii_environment, "cluster_version", version)
