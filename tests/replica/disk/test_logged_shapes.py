"""A node refuses a program that would misread its log or its snapshot, and the earlier program still starts."""

import msgspec
import pytest

from octopii import BlockingNode, Config, ConfigError
from octopii.machines import CompositeStateMachine, IncrementalStateMachine
from octopii.program import ProgramRecord
from octopii.raft import Entry, EntryKind
from octopii.replica.disk import programs
from octopii.replica.disk.data_directory import DataDirectory
from octopii.replica.disk.programs import MAX_PROGRAMS, add_program, find_writer
from tests.replica.deploys import halted, result, running, take_snapshots
from tests.typed.edits import edited, load

SOURCE = """
class Status(Enum):
    OPEN = auto()
    FROZEN = auto()
@dataclass
class Account:
    status: Status
    balance: Annotated[int, Meta(ge=0)] = 0
class App(TypedStateMachine, transactional=False):
    total: int = 0
    @command
    def add(self, account: Account) -> int:
        self.total += account.balance
        return self.total
    pass
"""
NEW_FIELD = ("] = 0", "] = 0; email: str = ''")
NEW_COMMAND = ("pass", "@command\n    def clear(self) -> None: ...")
RENUMBERED = ("OPEN =", "NEW = auto(); OPEN =")


@pytest.fixture(autouse=True)
def _named_programs(monkeypatch):
    """Let simulated nodes record their programs, as real ones do."""

    def directory(config, *, program, **rest):
        return DataDirectory(config, program=msgspec.structs.replace(program, name="App"), **rest)

    monkeypatch.setattr("octopii.sim.world.node.DataDirectory", directory)


def program(*edit):
    return load(edited(SOURCE, *edit))


def add(cluster, cls, prefix=b"", **more):
    return cls.add.decode(result(cluster, prefix + cls.add.encode({"status": 2, "balance": 5} | more)))


def after_crash(cluster, factory):
    """Start the node with a program, without the snapshot of a clean stop."""
    node = cluster.nodes[1]
    if node.up:
        node.kill()
    node.state_machine_factory = factory
    node.start()
    if node.start_error is not None:
        raise node.start_error
    cluster.world.run(1.5)


def refusal(cluster, factory):
    with pytest.raises(ConfigError) as raised:
        after_crash(cluster, factory)
    return str(raised.value)


@pytest.mark.parametrize(
    ("edit", "text"),
    [
        (("balance", "cents"), "Account.balance is missing"),
        (("status: Status", "status: Status; email: str"), "Account.email is new and has no default"),
        (RENUMBERED, "Status.FROZEN was 2, and is now 3"),
        (("ge=0", "ge=9"), "arguments do not match"),
        ((", account: Account", "", "account.balance", "0"), "parameter account is missing"),
    ],
)
def test_a_call_in_the_log_keeps_its_meaning(edit, text):
    """The program starts once a snapshot includes the call."""
    cluster = running(first := program())
    add(cluster, first)
    assert text in (found := refusal(cluster, program(*edit)))
    assert "start the earlier program, take a snapshot" in found
    after_crash(cluster, first)
    assert add(cluster, first) == 10
    take_snapshots(cluster)
    after_crash(cluster, program(*edit))
    assert cluster.nodes[1].applier.state_machine.total == 10


@pytest.mark.parametrize(
    ("prefix", "wrap"), [(b"a:", lambda cls: CompositeStateMachine({"a": cls})), (b"", IncrementalStateMachine)]
)
def test_so_does_a_call_of_a_part_or_a_wrapped_class(prefix, wrap):
    """Its command cannot go either."""
    first = program()
    cluster = running(lambda: wrap(first))
    add(cluster, first, prefix)
    assert "Status.FROZEN was 2" in refusal(cluster, lambda: wrap(program(*RENUMBERED)))
    assert "add'" in refusal(cluster, lambda: wrap(program("def add", "def other")))


def test_a_call_is_judged_by_the_program_that_has_logged_it():
    """A later program holds nobody up until a call uses what it has added. Then it is not forgotten."""
    first, second = program(), program(*NEW_FIELD, *NEW_COMMAND)
    cluster = running(first)
    add(cluster, first)
    after_crash(cluster, second)
    add(cluster, first)
    after_crash(cluster, first)
    after_crash(cluster, second)
    add(cluster, second, email="a")
    after_crash(cluster, program(*NEW_FIELD, *NEW_COMMAND, "Account", "Renamed"))
    assert "Account.email is missing; this program is older than the data" in refusal(cluster, first)


@pytest.mark.parametrize("snapshot", [False, True])
def test_an_older_program_is_not_advised_to_rename_a_command(snapshot):
    """The cluster has activated a version that it lacks."""
    cluster = running(program(*NEW_COMMAND, "@command\n    def clear", "@command(since=2)\n    def clear"))
    cluster.world.run(3.0)
    if snapshot:
        take_snapshots(cluster)
    assert "App is older than the data" in (found := refusal(cluster, program()))
    assert "rename" not in found


def test_an_older_program_does_not_take_a_renumbered_member_for_its_own():
    """The call would decode without an error. The later program is recorded once it has restored the snapshot."""
    first, second = program(), program(*RENUMBERED)
    cluster = running(first)
    add(cluster, first)
    take_snapshots(cluster)
    after_crash(cluster, second)
    add(cluster, second)
    assert "Status.OPEN was 2, and is now 1; " in refusal(cluster, first)


@pytest.mark.slow
def test_a_program_that_cannot_restore_the_snapshot_is_not_recorded():
    """Its node may have received calls meanwhile, which are for the earlier program."""
    first = program()
    cluster = running(first, first, first)
    add(cluster, first)
    take_snapshots(cluster)
    after_crash(cluster, program(*RENUMBERED, *NEW_COMMAND, "total: int = 0", "amount: int = 0"))
    assert "field 'total'" in halted(cluster)[1]
    add(cluster, first)
    cluster.world.run(1.0)
    after_crash(cluster, first)
    assert cluster.nodes[1].applier.state_machine.total == 10


def test_a_logged_call_must_not_lack_a_field_with_a_varying_factory():
    """Each start would give it another value."""
    cluster = running(first := program())
    add(cluster, first)
    later = program("] = 0", "] = 0; id: UUID = field(default_factory=__import__('uuid').uuid4)")
    assert "command 'add', which has no value for Account.id, whose default factory" in refusal(cluster, later)


@pytest.mark.slow
def test_a_real_node_starts_once_the_state_is_migrated(tmp_path):
    """Its refusal has the change and the remedy. Afterwards, the earlier program is the one that is refused."""

    def node(cls):
        return BlockingNode(Config(bind_addr="127.0.0.1:0", data_dir=str(tmp_path), is_initial_leader=True), cls())

    first, rename = program(), ("total", "amount")
    with node(first) as old:
        old.call(first.add, {"status": 2, "balance": 5})
        old.force_snapshot()
    with pytest.raises(ConfigError, match=r"field 'total'.*@migrates\(from_version=1\)"), node(program(*rename)):
        pass
    convert = "snapshot_version = 2\n    convert = migrates(from_version=1)(lambda _, old: {'amount': old['total']})"
    with node(second := program(*rename, "pass", convert)) as new:
        assert new.call(second.add, {"status": 2, "balance": 5}) == 10
        new.force_snapshot()
    with pytest.raises(ConfigError, match="this program is older than the data"), node(first):
        pass


def test_data_without_shapes_is_accepted_once():
    """Release 1.0 has recorded none."""
    cluster = running(first := program())
    add(cluster, first)
    identity = cluster.nodes[1].replica.identity
    identity.set_state_machine("App", identity.identity.commands)
    add(cluster, first)
    after_crash(cluster, program(*NEW_FIELD))
    assert "Account.email is missing" in refusal(cluster, first)


def test_an_entry_that_has_replaced_another_belongs_to_the_later_program():
    """It has a higher term than the end of the log had."""
    known = [ProgramRecord(1, {}), ProgramRecord(2, {}, log_index=10, log_term=3)]
    entries = [Entry(term, index, EntryKind.NORMAL, b"") for term, index in ((3, 10), (4, 10), (3, 11))]
    assert [find_writer(known, entry) for entry in entries] == [0, 1, 1]


def test_only_programs_without_entries_after_the_snapshot_are_forgotten():
    """Otherwise a further one has to wait for a snapshot."""
    *known, new = (ProgramRecord(number, {}, number * 10, 1) for number in range(MAX_PROGRAMS + 1))
    assert add_program(known, new, snapshot_index=9) is None
    assert add_program(known, new, snapshot_index=10) == (*known[1:], new)
    idle = ProgramRecord(99, {}, known[-1].log_index, 1)
    assert add_program(known, idle, snapshot_index=0) == (*known[:-1], idle)


def test_the_limit_of_programs_names_the_remedy(monkeypatch):
    """A snapshot makes room."""
    monkeypatch.setattr(programs, "MAX_PROGRAMS", 1)
    cluster = running(first := program())
    add(cluster, first)
    assert "which is the limit; start the last one, take a snapshot" in refusal(cluster, program(*NEW_FIELD))
