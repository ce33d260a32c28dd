"""Durations, sizes and lists of addresses are accepted as people write them."""

import re
from datetime import timedelta

import pytest

from octopii import BlockingClient, task
from octopii.base.network import split_addresses
from octopii.base.units import parse_duration, parse_size
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.config import MAX_SETTINGS_BYTES, Config
from octopii.errors import ConfigError
from octopii.jobs.tasks import declaration_of
from octopii.machines import KvStateMachine
from tests.jobs.enqueuing import Raw, Replica

WRONG_WORDS = ["1 month", "1 year", "minutes", "5 minutes ago", "1 min 1 minute", "5 minutess", "1 hours day"]


def test_durations_have_units() -> None:
    """A bare number is seconds, and parts add up."""
    texts = {"15": 15, " 1e-3 ": 0.001, "15s": 15, "15 s": 15, "100ms": 0.1, "1h30m": 5400, "1h 5min": 3900}
    texts |= {"1.5d": 129_600, ".5s": 0.5, "1m1ms": 60.001, "250us": 0.00025}
    texts |= {"5 minutes": 300, "1 hour 30 mins": 5400, "10sec": 10, "2 weeks 1 day": 1_296_000, "3 msecs": 0.003}
    assert {text: parse_duration(text) for text in texts} == texts


@pytest.mark.parametrize(
    "text", ["", "s", "1M", "1h30", "1,5s", "-1s", "1s1s", "1s1h", "1.2.3s", "1mo", "1e3s"] + WRONG_WORDS
)
def test_an_unclear_duration_is_refused(text: str) -> None:
    """No part of the text is ignored or guessed."""
    with pytest.raises(ValueError, match="15s"):
        parse_duration(text)


def test_sizes_have_binary_and_decimal_units() -> None:
    """A unit that programs disagree on, such as a bare M, is refused."""
    texts = {"7": 7, "1_000": 1000, "7B": 7, "1MiB": 2**20, "1 mib": 2**20, "256Mi": 2**28, "1.5GB": 1_500_000_000}
    assert {text: parse_size(text) for text in texts} == texts
    for text in ("", "1.5", "-1KiB", "1,5MiB", "MiB", "9" * 5000):
        with pytest.raises(ValueError, match="a size has to be"):
            parse_size(text)


@pytest.mark.parametrize("text", ["512M", "512 m", "1.5G", "64k"])
def test_an_ambiguous_size_offers_both_meanings(text: str) -> None:
    """Each of the offered sizes is accepted."""
    with pytest.raises(ValueError, match="is ambiguous") as caught:
        parse_size(text)
    binary, decimal = re.findall(r"[\d.]+[A-Z]i?B", str(caught.value))
    assert binary == text.upper().replace(" ", "") + "iB"
    assert parse_size(binary) > parse_size(decimal)


def test_a_list_of_addresses_may_have_spaces_and_a_trailing_comma() -> None:
    """A line break separates too, as in a block of YAML."""
    assert split_addresses("\ufeffa:1, b:2 ,\r\nc:3\nd:4,") == ["a:1", "b:2", "c:3", "d:4"]
    assert split_addresses(" , ") == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_settings_have_units(tmp_path, encoding: str) -> None:
    """The settings then hold plain numbers, whichever editor saved the file."""
    path = tmp_path / "node.toml"
    path.write_text('call_timeout = "1m"\r\nmax_command_bytes = "2MiB"\r\n', encoding=encoding)
    config = Config.from_toml(path, session_ttl=timedelta(hours=2))
    assert config == Config(call_timeout=60, max_command_bytes=2 << 20, session_ttl=7200)


@pytest.mark.parametrize(
    ("field", "value"),
    [("call_timeout", "1MiB"), ("call_timeout", "2d"), ("max_command_bytes", "1s"), ("max_sessions", timedelta(1))],
)
def test_a_wrong_unit_names_its_setting(field: str, value: object) -> None:
    """The range holds for a value with a unit, too."""
    with pytest.raises(ConfigError, match=field) as caught:
        Config(**{field: value})
    assert caught.value.field == field


@pytest.mark.parametrize(
    ("text", "cause"),
    [("a = " + "[" * 5000, "nested"), ("node_id = " + "9" * 5000, "digits"), ("#" * (MAX_SETTINGS_BYTES + 1), "1 MiB")],
    ids=["deep", "long number", "large"],
)
def test_an_absurd_settings_file_is_a_config_error(tmp_path, text: str, cause: str) -> None:
    """The error names the cause."""
    (tmp_path / "node.toml").write_text(text)
    with pytest.raises(ConfigError, match=cause):
        Config.from_toml(tmp_path / "node.toml")


@pytest.mark.parametrize("minute", ["1 minute", timedelta(minutes=1)])
def test_calls_take_durations(octopii_cluster, minute) -> None:
    """Clients and nodes convert them to seconds, for every kind of call."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    limits = ClientLimits(
        session_ttl=minute, max_batch_bytes="1KiB", connection=ConnectionSettings(avoid_seconds=minute)
    )
    assert (limits.session_ttl, limits.max_batch_bytes, limits.connection.avoid_seconds) == (60, 1024, 60)
    with BlockingClient(f" {cluster.addresses[1]}, ", timeout=minute, limits=limits) as client:
        for calls in (client, cluster.leader):
            calls.propose("SET a 1", timeout=minute)
            calls.kv.put("a", "1", ttl=minute, timeout=minute)
            assert calls.kv.get("a", timeout=minute).lease
            with calls.lease(minute, timeout=minute) as lease, calls.lock("a", ttl=minute, timeout=minute) as lock:
                assert lease.ttl == lock.ttl == 60
        with pytest.raises(ValueError, match='like "15s"'):
            client.kv.put("a", "1", ttl="soon")
        with pytest.raises(TypeError, match='like "15s"'):
            client.query("GET a", timeout="soon")


def test_tasks_take_durations() -> None:
    """Their options hold seconds."""

    @task(name="nothing", timeout="1m", backoff="500ms")
    def nothing() -> None:
        pass

    assert (nothing.timeout, nothing.backoff) == (60, 0.5)


@pytest.mark.parametrize(
    ("words", "short"),
    [
        ({"rate": "100/hour"}, {"rate": "100/h"}),
        ({"rate": "10 / minute"}, {"rate": "10/60s"}),
        ({"rate": "10/sec"}, {"rate": "10/s"}),
        ({"rate": "1000/day"}, {"rate": "1000/d"}),
        ({"rate": "3/10 seconds"}, {"rate": "3/10s"}),
        ({"every": "5 minutes"}, {"every": 300}),
    ],
)
def test_the_spelling_does_not_change_what_a_worker_declares(words, short) -> None:
    """So it never reaches the log, and a new spelling does not restart a schedule."""
    one, other = (declaration_of(task(name="nothing", **options)(lambda: None)) for options in (words, short))
    assert one == other


@task(name="remind")
def remind() -> None:
    """Do nothing."""


class Reminders(Raw):
    """Enqueues a job with the option in a command, such as "delay=5m", and keeps the outcome."""

    def apply(self, command):
        option, duration = command.decode().split("=")
        try:
            remind.options(**{option: duration}).enqueue()
            self.outcome = "enqueued"
        except TypeError as error:
            self.outcome = str(error)
        return b""


@pytest.mark.parametrize("option", ["delay", "expires"])
@pytest.mark.parametrize(
    ("version", "duration", "outcome"),
    [
        (3, "5 minutes", """{} has to be a number of seconds or a timedelta, or like "15s", not '5 minutes'"""),
        (3, "1h 5 min", "enqueued"),
        (4, "5 minutes", "enqueued"),
    ],
)
def test_a_command_takes_words_only_from_cluster_version_4(option, version, duration, outcome):
    """Before that, it gets the very error of release 1.2, whose entries have to replay as they ran."""
    reminders = Reminders()
    Replica(reminders, version).call(f"{option}={duration}".encode())
    assert reminders.outcome == outcome.format(option)
