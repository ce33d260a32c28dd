"""The programs whose data each release has written: their state machines, their writes, and how to read everything.

Every release has run this file, so it uses only what all of them have; `programs_1_1.py` has newer things. The one
exception is `transactional=False`: releases up to 1.8 have written their data without that keyword.
The stored logs contain these commands and a hash of this code: add new programs in another file, and change none here.
"""

import contextlib
import dataclasses
import datetime
import decimal
import enum
import heapq
import uuid
from collections import deque

import msgspec

import octopii
from octopii import ApplyFailed, CommandError, TypedStateMachine, command, machines, query

VERSION = getattr(octopii, "__version__", "0.1.0")
IS_0_1 = VERSION == "0.1.0"
ROUNDS = 3
CENTURY_SECONDS = 100 * 365 * 86400


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


class Line(msgspec.Struct, frozen=True):
    sku: str
    price: decimal.Decimal


class Customer(msgspec.Struct):
    id: uuid.UUID
    visits: int = 0
    notes: dict[str, list[str]] = {}


@dataclasses.dataclass
class Order:
    placed: datetime.datetime
    lines: list[Line] = dataclasses.field(default_factory=list)
    labels: set[str] = dataclasses.field(default_factory=set)
    status: Status = Status.OPEN


class OutOfStock(CommandError):
    pass


class Shop(TypedStateMachine, transactional=False):
    errors = (OutOfStock,)

    orders: dict[int, Order]
    customers: dict[str, Customer]
    stock: dict[str, dict[str, int]]
    history: dict[str, list[tuple[int, float]]]
    buyers: dict[str, set[str]]
    shelves: list[list[int]]
    tags: set[str]
    recent: deque[str]
    deliveries: list[tuple[int, str]]
    receipts: list[bytes]
    owner: Customer | None = None
    attempts: int = 0
    revenue: float = 0.0

    @command
    def place(self, name: str, line: Line) -> int:
        number = max(self.orders, default=0) + 1
        self.orders[number] = Order(datetime.datetime.fromtimestamp(self.clock.now(), datetime.UTC))
        self.orders[number].lines.append(line)
        customer = self.customers.setdefault(name, Customer(uuid.UUID(int=self.rng.getrandbits(128))))
        customer.visits += 1
        customer.notes.setdefault("bought", []).append(line.sku)
        self.stock.setdefault(line.sku, {})[name] = number
        self.history.setdefault(line.sku, []).append((number, float(line.price)))
        self.buyers.setdefault(line.sku, set()).add(name)
        self.shelves.append([number])
        self.shelves[0].insert(0, -number)
        self.tags |= {name, f"order {number}"}
        self.recent.appendleft(name)
        heapq.heappush(self.deliveries, (self.rng.randrange(1000), name))
        return number

    @command
    def pay(self, number: int, receipt: bytes = b"\x00\xff") -> str:
        order = self.orders[number]
        order.status = Status.PAID
        order.labels.update(["paid", "packed"])
        self.revenue += float(order.lines[0].price)
        self.receipts.append(receipt)
        self.owner = self.owner or Customer(uuid.UUID(int=7))
        self.owner.visits += 1
        self.tags.discard(f"order {number}")
        self.recent.rotate(2)
        self.recent.pop()
        del self.orders[number - 1]
        return heapq.heappop(self.deliveries)[1]

    @command
    def fail_after_changes(self, number: int, is_declared: bool) -> None:
        self.attempts += 1
        self.orders[number].labels.add(f"attempt {self.attempts}")
        self.stock["tea"]["missing"] = self.attempts
        self.recent.append("failed")
        heapq.heappush(self.deliveries, (1000 + self.attempts, "failed"))
        raise OutOfStock("tea") if is_declared else KeyError("tea")

    @query
    def show(self, field: str) -> str:
        return _show(getattr(self, field))

    if not IS_0_1:  # its log does not say that it rejected this call, so the class has to

        @command
        def refund(self) -> None:
            raise CommandError("there is no command 'refund'")


class LaterShop(Shop):
    """A client with a command that the nodes lack or reject."""

    @command
    def refund(self) -> None:
        pass


def _show(value):
    """Describe a value with its types and its order."""
    if isinstance(value, Order | Customer | Line):
        return type(value).__name__ + _show([getattr(value, name) for name in type(value).__match_args__])
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key!r}: {_show(value[key])}" for key in value) + "}"
    if isinstance(value, set):
        return f"set{sorted(value)}"
    if isinstance(value, list | deque):
        return ("deque[" if isinstance(value, deque) else "[") + ", ".join(map(_show, value)) + "]"
    return value.isoformat() if isinstance(value, datetime.datetime) else repr(value)


class Typed:
    create = Shop

    @staticmethod
    def write(client, address, turn):
        for name, sku in [("zoë", "tea"), (f"guest {turn}", "cake"), ("adam", "tea")]:
            number = client.call(Shop.place, name, Line(sku, decimal.Decimal(f"{turn}.10")))
        client.call(Shop.pay, number)
        with contextlib.suppress(OutOfStock):
            client.call(Shop.fail_after_changes, number, True)
        with contextlib.suppress(ApplyFailed):
            client.call(Shop.fail_after_changes, number, False)
        with contextlib.suppress(CommandError):
            client.call(LaterShop.refund)

    @staticmethod
    def read(node):
        return {field: node.call(Shop.show, field) for field in Shop.__annotations__}


class ReadyMade:
    @staticmethod
    def create():
        return machines.CompositeStateMachine(
            {
                "kv": machines.KvStateMachine,
                "counter": machines.CounterStateMachine,
                "events": machines.EventLogStateMachine,
                "series": lambda: machines.TimeSeriesStateMachine(retention_seconds=CENTURY_SECONDS),
                "versions": machines.VersionedStateMachine,
                "shards": machines.ShardedStateMachine,
                "registry": machines.RegistryStateMachine,
                "tasks": machines.TaskQueueStateMachine,
                "work": machines.DeferredWorkStateMachine,
                "incremental": lambda: machines.IncrementalStateMachine(machines.DeferredWorkStateMachine),
            }
        )

    @staticmethod
    def write(client, address, turn):
        claim, first = "TAKE" if IS_0_1 else "CLAIM", 2 * turn - 1
        finish = f"FINISH\t{first}\t{first}\tdone"
        work = [f"REQUEST\tjob {turn}"] * 2 + [f"{claim}\tworker"] * 2 + [finish] * 2
        commands = {
            "kv": [f"SET k{turn} grün {turn}", "DELETE k2"],
            "counter": [f"INC hits {turn}"],
            "events": [f"LOG\tzoë\tlogin\t{turn}"],
            "series": [f"PUT load {1_700_000_000 + turn} {turn}.5"],
            "versions": [f"SET color shade{turn}"],
            "shards": [f"SET k{turn} {turn}"],
            "registry": [f"REGISTER s{turn} host{turn} 80 zone=a", "HEARTBEAT s1"],
            "tasks": [f"SUBMIT\tmail {turn}"] * 2 + ["CLAIM\tworker"] * 2 + [f"COMPLETE\t{first}"],
            "work": work,
            "incremental": work,
        }
        client.propose_batch([f"{part}:{text}".encode() for part, texts in commands.items() for text in texts])
        with contextlib.suppress(CommandError):  # each release has its own text for this
            client.propose(f"tasks:START\t{first}")
        client.compact()

    @staticmethod
    def read(node):
        queries = ["counter:GET hits", "events:QUERY\t1", "series:QUERY load 0 2000000000"]
        for n in range(1, ROUNDS + 1):
            queries += [f"kv:GET k{n}", f"shards:GET k{n}", f"versions:GET_AT {n} color", f"registry:DESCRIBE s{n}"]
        for n in range(1, 2 * ROUNDS + 1):
            queries += [f"tasks:STATUS\t{n}", f"work:RESULT\t{n}", f"incremental:RESULT\t{n}"]
        return {text: node.query(text).decode() for text in queries}


class SqlAndKeys:
    """Since 1.0."""

    @staticmethod
    def create():
        from octopii import sql

        return sql.SqliteStateMachine()

    @staticmethod
    def write(client, address, turn):
        from octopii import sql

        with contextlib.closing(sql.connect(address)) as db:
            db.execute("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, name TEXT UNIQUE, x REAL, b BLOB, r, at)")
            rows = [(f"zoë {turn}", turn / 3, b"\x00\xff"), (f"adam {turn}", None, None)]
            db.executemany("INSERT INTO t VALUES (NULL, ?, ?, ?, random(), datetime('now'))", rows)
            db.execute("UPDATE t SET x = x + 1")
            db.execute("DELETE FROM t WHERE id = 4")
            db.commit()
        client.kv.put(f"plain/{turn}", bytes([0, 255, turn]))
        client.kv.put("changed", str(turn))
        client.kv.delete("plain/2")
        client.kv.put(f"leased/{turn}", "for an hour", ttl=3600)
        with client.lease(ttl=3600) as lease:
            client.kv.put(f"ended/{turn}", "with its lease", lease=lease)

    @staticmethod
    def read(node):
        from octopii import sql

        with contextlib.closing(sql.connect(node.address)) as db:
            rows = {f"row {row[0]}": repr(row) for row in db.execute("SELECT * FROM t")}
        items = node.kv.get_prefix("").items()
        return rows | {key: repr((item.value, item.revision, item.created, item.lease)) for key, item in items}


PROGRAMS = {"typed": Typed, "ready-made": ReadyMade, "sql-and-keys": SqlAndKeys}
if not VERSION.startswith(("0.", "1.0.")):
    from tests.releases import programs_1_1

    PROGRAMS |= programs_1_1.PROGRAMS


def write_log(log):
    """Fill a log that has blocks of 512 bytes with every kind of fragment."""
    for number in range(20):
        log.append_for_topic("orders", b"order %d" % number)
    log.batch_append_for_topic("orders", [b"", b"\x00\xff", *(b"batch %d" % number for number in range(60))])
    log.append_for_topic("größe", b"large " * 250)
    log.trim("orders", 15)
    log.read_next("orders")
    log.commit("orders", 40, cursor="billing")
    log.commit("orders", 80, cursor="ahead")
    log.replace_from("orders", 45, [b"replaces blocks", b"dropped"])
    log.replace_from("orders", 46, [b"replaces an entry"])
    log.reset_topic("empty", 1000)
    log.append_for_topic("deleted", b"gone")
    log.delete_topic("deleted")
    log.batch_append_for_topic("größe", [b"the", b"end"])


def read_log(log):
    """Return every topic with its offsets, cursors and entries."""
    return {
        topic: {
            "offsets": [log.stats(topic).first_offset, log.stats(topic).next_offset],
            "cursors": dict(log.stats(topic).cursors),
            "entries": [
                each.data.decode("latin-1") for each in log.read_from(topic, log.stats(topic).first_offset, 1 << 30)
            ],
        }
        for topic in log.topics()
    }
