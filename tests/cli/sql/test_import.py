"""`.import` with a real node: what it loads, and how a second run continues the first."""

import contextlib
import re
import sqlite3

import pytest

from octopii import sql
from octopii.cli.exit_codes import EXIT_INTERRUPTED, EXIT_REJECTED, EXIT_UNKNOWN, EXIT_USAGE
from octopii.cli.sql.imports import command, records
from octopii.client.api.calls import blocking
from octopii.errors import OutcomeUnknown
from octopii.sql.client.channel import Channel
from octopii.sql.messages import Busy
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import one_line
from tests.cli.sql.databases import VALUES, Shell, create, describe

TABLE = "CREATE TABLE entry (n INTEGER CHECK (n >= 0), note TEXT)"  # without a key, nothing else prevents doubles
ORDERS = "CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT); CREATE TABLE line (of INTEGER REFERENCES orders)"
NUMBERS = list(range(20))


class Ledger(sql.ReplicatedWithTables):
    schema = (TABLE, ORDERS)


class Killed(BaseException):
    """Ends a run without any cleanup, as SIGKILL does."""


class Importer(Shell):
    def __init__(self, cluster, directory):
        super().__init__(cluster, directory)
        self.client = cluster.client
        self.write(NUMBERS)

    def write(self, numbers, name="f.csv"):
        (self._directory / name).write_text("note,n\n" + "".join(f"x,{n}\n" for n in numbers))

    def load(self, arguments="f.csv", code=0):
        ran = self.run(f".import {arguments} entry")
        assert (ran.returncode, ran.stdout) == (code, b""), ran.stderr
        return ran.stderr.decode()

    def numbers(self):
        return [int(n) for n in self.output("SELECT n FROM entry WHERE note = 'x' ORDER BY rowid").split()]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(Ledger, directory=tmp_path_factory.mktemp("node"), nodes=1) as cluster:
        yield cluster


@pytest.fixture
def ledger(cluster, tmp_path):
    """An empty table that has seen no import, and the file f.csv with `NUMBERS`."""
    for key in cluster.client.kv.get_prefix("octopii/"):
        cluster.client.kv.delete(key)
    importer = Importer(cluster, tmp_path)
    importer.output("DELETE FROM entry")
    return importer


@contextlib.contextmanager
def at_third_batch(act):
    """Call `act` in place of sending it, with a function that sends it."""
    propose = Channel._propose

    async def intercept(channel, message, key=None):
        key = key or (channel.choose_key and channel.choose_key(message))
        if channel.choose_key is None or not key.conditions.key.key.endswith("/3"):
            return await propose(channel, message, key)
        patch.undo()
        return act(lambda other=channel: blocking(propose)(other, message, key))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Channel, "_propose", intercept)
        yield


def failing(error, *, commits):
    def act(send):
        if commits:
            send()
        raise error

    return at_third_batch(act)


def kill(ledger, *, commits):
    with failing(Killed, commits=commits), pytest.raises(Killed):
        ledger.load()


def test_a_class_takes_more_rows_than_fit_into_a_transaction(ledger, tmp_path):
    (tmp_path / "a #1.csv").write_text("Title\nN;Note\n" + "".join(f"{n};{'x' * 1000}\n" for n in range(1200)))
    assert ledger.load("--csv 'a #1.csv'") == "imported 1,200 rows into entry, below the header in line 2\n"
    assert ledger.output("SELECT count(DISTINCT n), sum(length(note)) FROM entry") == "1200|1200000\n"


def test_the_values_of_a_database_keep_their_types(shell, tmp_path):
    path = create(tmp_path / "old.db", "", [*VALUES, bytes(2 << 20)])  # the last one needs an upload
    create(path, "INSERT INTO value VALUES (CAST(x'ff' AS TEXT)), (1)")
    shell.output("CREATE TABLE value (x)")
    assert shell.run(".import old.db value").returncode == 0
    assert shell.describe()["value"] == describe(path)["value"]


def test_a_fault_at_the_end_of_the_file_keeps_all_rows_out(ledger):
    ledger.write([*range(3000), '"1,5"'])
    assert "f.csv, line 3002, column 2 (n): '1,5' is not a number" in ledger.load(code=EXIT_USAGE)
    assert ledger.numbers() == []


def test_a_corrected_copy_continues_at_the_line_that_a_constraint_refused(ledger):
    ledger.write([*range(12), -1, *range(13, 20)])
    error = ledger.load(code=EXIT_REJECTED)
    assert "f.csv, line 14: CHECK constraint failed: n >= 0; correct or remove that row" in error
    assert "f.csv is loaded up to line 13 (12 rows)" in error
    ledger.write(NUMBERS, "corrected.csv")
    assert "before line 14, so this one continues there" in ledger.load("corrected.csv")
    assert ledger.numbers() == NUMBERS


@pytest.mark.parametrize("commits", [False, True])
def test_a_run_after_a_kill_finds_out_about_the_last_batch(ledger, commits):
    kill(ledger, commits=commits)
    ledger.output("INSERT INTO entry VALUES (5, 'of another writer')")
    ledger.load()
    assert ledger.numbers() == NUMBERS


def test_a_batch_that_arrives_after_the_next_run_has_no_effect(ledger):
    late = []

    def hold_back(send):
        late.append(send)
        raise Killed

    with at_third_batch(hold_back), pytest.raises(Killed):
        ledger.load()
    ledger.load()
    with contextlib.closing(sql.connect(ledger.client)) as db:
        late[0](db._channel)
    assert ledger.numbers() == NUMBERS


@pytest.mark.parametrize("commits", [False, True])
def test_of_two_runs_at_once_only_one_goes_on(ledger, commits):
    def overtake(send):
        if commits:
            send()
        with contextlib.closing(sql.connect(ledger.client, autocommit=True)) as db:
            command.run_import(ledger.client, db, None, "f.csv entry")
        return send()

    with at_third_batch(overtake):
        assert "another run is loading the same file" in ledger.load(code=EXIT_REJECTED)
    assert ledger.numbers() == NUMBERS


def test_a_batch_waits_for_the_transaction_of_another_writer(ledger):
    with contextlib.closing(sql.connect(ledger.client, transactions="locking")) as other:

        def collide(send):
            other.execute("INSERT INTO entry VALUES (5, 'of another writer')")
            reply = send()
            assert reply == Busy()
            other.commit()
            return reply

        with at_third_batch(collide):
            ledger.load()
    assert ledger.numbers() == NUMBERS


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("code", [EXIT_INTERRUPTED, EXIT_UNKNOWN])
def test_an_interrupted_run_says_which_rows_are_in(ledger, code, commits):
    timeout = sqlite3.OperationalError("the outcome is unknown")
    timeout.__cause__ = OutcomeUnknown("no reply")
    with failing(KeyboardInterrupt if code == EXIT_INTERRUPTED else timeout, commits=commits):
        said = ledger.load(code=code)
    count = len(ledger.numbers())
    assert f"loaded up to line {count + 1} ({count} rows); to continue" in said


@pytest.mark.parametrize("commits", [False, True])
def test_the_user_decides_about_a_batch_whose_key_is_forgotten(ledger, monkeypatch, commits):
    kill(ledger, commits=commits)
    key_of = records.key_of
    monkeypatch.setattr(records, "key_of", lambda run, attempt: key_of(f"unknown {run}", attempt))
    ledger.load(code=EXIT_USAGE)  # its own questions must not pass for answers in the next run
    advice = re.search(r"row of line (\d+), add (--from \d+), and otherwise (--from \d+)", ledger.load(code=EXIT_USAGE))
    has_row = int(advice[1]) - 2 in ledger.numbers()
    ledger.load(f"{advice[2] if has_row else advice[3]} f.csv")
    assert ledger.numbers() == NUMBERS


def test_a_finished_import_is_repeated_only_on_request(ledger):
    ledger.load()
    assert "already loaded the rows of f.csv; to load all rows again, add --from 1" in ledger.load(code=EXIT_USAGE)
    ledger.load("--from 1 f.csv")
    assert ledger.numbers() == NUMBERS * 2


def test_a_run_with_a_chosen_line_can_be_repeated_as_it_was_typed(ledger):
    with failing(Killed, commits=True), pytest.raises(Killed):
        ledger.load("--from 7 f.csv")
    ledger.load("--from 7 f.csv")
    assert ledger.numbers() == NUMBERS[5:]


def test_a_chosen_line_is_an_answer_only_after_a_question(ledger):
    ledger.write([*range(12), -1, *range(13, 20)])
    ledger.load("--from 1 f.csv", code=EXIT_REJECTED)
    ledger.write([0, 99, *NUMBERS[2:]])
    assert "f.csv has other rows there" in ledger.load("--from 1 f.csv", code=EXIT_USAGE)
    ledger.load("--from 1 f.csv")
    assert ledger.numbers() == [*range(12), 0, 99, *NUMBERS[2:]]


@pytest.mark.parametrize("bad", [12, 15])
def test_the_rows_above_a_chosen_line_are_neither_doubled_nor_lost_unasked(ledger, bad):
    ledger.output("INSERT INTO entry VALUES (5, 'of another writer')")
    ledger.write([-1 if n == bad else n for n in NUMBERS])
    ledger.load("--from 14 f.csv", code=EXIT_REJECTED)
    ledger.write(NUMBERS)
    advice = re.search(r"only the others, add (--from \d+)", ledger.load(code=EXIT_USAGE))
    ledger.load(f"{advice[1]} f.csv")
    assert ledger.numbers() == NUMBERS[12:]


def test_another_file_with_the_same_first_row_leaves_a_failed_import_its_progress(ledger):
    kill(ledger, commits=True)
    ledger.write([0, 30], "other.csv")
    ledger.load("--from 1 other.csv")
    ledger.load()
    assert sorted(ledger.numbers()) == [0, *NUMBERS, 30]


def test_a_file_that_has_grown_names_its_first_new_line(ledger):
    ledger.load()
    ledger.write(range(25))
    assert "add --from 22" in ledger.load(code=EXIT_USAGE)
    ledger.load("--from 22 f.csv")
    assert ledger.numbers() == list(range(25))


def test_the_next_delivery_may_have_the_same_name(ledger):
    ledger.load()
    ledger.write(range(20, 30))
    ledger.load()
    assert ledger.numbers() == list(range(30))


@pytest.mark.parametrize("numbers", [[9, *NUMBERS[1:]], [0, 9, *NUMBERS[2:]]])
def test_a_change_of_rows_that_are_in_is_refused(ledger, numbers):
    kill(ledger, commits=True)
    ledger.write(numbers)
    assert "f.csv has other rows there; add --from" in ledger.load(code=EXIT_USAGE)


def test_an_emptied_table_gets_all_rows_again(ledger):
    kill(ledger, commits=True)
    ledger.output("DELETE FROM entry")
    assert "the table is empty again" in ledger.load()
    assert ledger.numbers() == NUMBERS


def test_an_emptied_table_gets_all_rows_again_also_of_its_second_file(ledger):
    kill(ledger, commits=True)
    ledger.output("DELETE FROM entry")
    ledger.write(range(20, 40), "other.csv")
    ledger.load("other.csv")
    ledger.load()
    assert sorted(ledger.numbers()) == list(range(40))


def test_a_run_does_not_skip_rows_that_were_deleted_meanwhile(ledger):
    kill(ledger, commits=True)
    ledger.output("DELETE FROM entry WHERE n > 0")
    assert "the table now has fewer rows" in ledger.load(code=EXIT_USAGE)
    ledger.load("--from 1 f.csv")
    assert ledger.numbers() == [0, *NUMBERS]


def test_only_the_newest_finished_imports_are_remembered(ledger, monkeypatch):
    monkeypatch.setattr(records, "MAX_FINISHED_RECORDS", 1)
    for number in (1, 2):
        ledger.write([number])
        ledger.load()
    assert len(ledger.client.kv.get_prefix("octopii/import/entry/")) == 1
    ledger.load(code=EXIT_USAGE)


def test_a_pipe_gets_lines_of_progress(ledger, monkeypatch):
    monkeypatch.setattr(command, "PROGRESS_SECONDS", 0)
    assert "checking rows: 20\nimporting rows: 1 of 20\n" in ledger.load()


def test_a_wrong_command_names_its_remedy(ledger):
    for line, remedy in {
        ".import f.csv": "FILE TABLE",
        ".import --csv --skip 2 f.csv entry": "use --from LINE",
        ".import --from f.csv entry": "number of a line",
        ".import --ascii f.csv entry": "no option --ascii",
        ".import 'f.csv entry": "No closing quotation",
        ".import f.csv missing": "create it first",
        ".import missing.csv entry": "No such file",
        "BEGIN;\n.import f.csv entry": "run COMMIT or ROLLBACK first",
    }.items():
        assert remedy in one_line(ledger.run(line))


@pytest.mark.parametrize("option", ["", "--replace "])
def test_the_refusal_of_restore_names_an_import_that_works(ledger, tmp_path, option):
    create(tmp_path / "old one.db", f"{TABLE}; INSERT INTO entry VALUES (7, 'x')")
    advice = one_line(ledger.run(f".restore {option}old one.db")).partition("with: ")[2]
    assert ledger.run(advice.replace("TABLE", "entry")).returncode == 0
    assert ledger.numbers() == [7]


def test_a_copy_of_the_tables_of_a_class_can_be_replaced(shell, tmp_path):
    create(tmp_path / "old.db", "CREATE TABLE octopii_schema (number)")
    shell.output(".restore old.db\n.restore --replace old.db")


def test_the_number_of_a_deleted_row_is_not_given_again(ledger, tmp_path):
    create(tmp_path / "old.db", f"{ORDERS}; INSERT INTO orders VALUES (1), (7); DELETE FROM orders WHERE id = 7")
    assert ledger.run(".import old.db orders").returncode == 0
    assert ledger.output("INSERT INTO orders DEFAULT VALUES RETURNING id").split() == ["8"]


def test_a_class_gets_no_orphan_unless_the_user_turns_foreign_keys_off(ledger, tmp_path):
    (tmp_path / "lines.csv").write_text("of\n404\n")
    assert "run PRAGMA foreign_keys=OFF before .import" in one_line(ledger.run(".import lines.csv line"))
    assert ledger.run("PRAGMA foreign_keys=OFF;\n.import lines.csv line").returncode == 0
    assert ledger.output("SELECT of FROM line").split() == ["404"]
