"""A state machine that uses the clock as typed state does, so that tests of the replica decide what it writes."""

import msgspec
import xxhash

from octopii.state_machine import StateMachine


def call(name, value=""):
    """Return a command for `Probe`, which looks like a typed call."""
    return msgspec.msgpack.encode((name, [value]))


class Probe(StateMachine):
    """`warn` logs its argument; other commands store it in each field. `stamp` adds `local` in the last field."""

    def __init__(self, fields=("names/1", "ids/1"), local=""):
        self.fields, self.local = fields, local
        self.values = {}

    def use_clock(self, clock):
        """Announce the fields."""
        super().use_clock(clock)
        clock.octopii_environment.effects.fields.update(self.fields)

    def apply(self, command):
        """Run the command, and return the cluster version."""
        name, (value,) = msgspec.msgpack.decode(command)
        if name == "warn":
            self.clock.octopii_environment.warn(value)
        for field in self.fields:
            self._store(field, value + self.local if name == "stamp" and field == self.fields[-1] else value)
        return b"%d" % self.clock.octopii_environment.cluster_version

    def _store(self, field, value):
        name, writes = field.partition("/")[0], self.clock.octopii_environment.effects.sums
        before, after = (xxhash.xxh3_64_intdigest(f"{field}{v}".encode()) for v in (self.values.get(name, ""), value))
        self.values[name] = value
        if writes is not None:
            writes[field] = writes.get(field, 0) + after - before

    def snapshot(self):
        """Return the values."""
        return msgspec.msgpack.encode(self.values)

    def restore(self, data):
        """Store the values as commands do."""
        values = msgspec.msgpack.decode(data)
        for field in self.fields:
            self._store(field, values.get(field.partition("/")[0], ""))
