"""One stop may arrive as several signals, and only a later signal is a second request."""

import signal
import threading
from concurrent.futures import Future
from types import SimpleNamespace

import pytest
import typer

from octopii import BlockingNode, Config
from octopii.cli import lock, stop_requests
from octopii.cli.dev import command
from octopii.cli.sim import Interruption
from octopii.cli.stop_requests import StopRequests
from octopii.machines import KvStateMachine


@pytest.fixture
def send(monkeypatch):
    """Return a function that calls the handler of a signal at a given time."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}

    def send(number, at):
        monkeypatch.setattr(stop_requests, "time", SimpleNamespace(monotonic=lambda: at))
        signal.getsignal(number)(number, None)

    for number in before:
        signal.signal(number, lambda *_: None)  # the tests may run with an ignored signal
    yield send
    for number, handler in before.items():
        signal.signal(number, handler)


def test_a_key_that_is_pressed_again_and_again_makes_a_second_request(send):
    """The time counts from the request, and not from its last copy."""
    requests, are_new = StopRequests(), []
    signal.signal(signal.SIGINT, lambda *_: are_new.append(requests.add_signal()))
    for at in (0, 0.02, 0.6, 1.2, 1.22):
        send(signal.SIGINT, at)
    assert are_new == [True, False, False, True, False]


def test_a_sweep_finishes_its_seeds_after_one_ctrl_c(send):
    """Only a later one interrupts them."""
    with Interruption() as interruption:
        send(signal.SIGINT, 0)
        try:
            send(signal.SIGINT, 0.2)
        except KeyboardInterrupt:
            pytest.fail("the copy of the signal has interrupted the sweep")
        assert interruption.requested
        with pytest.raises(KeyboardInterrupt):
            send(signal.SIGINT, 2)


@pytest.mark.parametrize(("again_at", "kills"), [(0.02, 0), (2, 1)])
def test_dev_kills_its_processes_only_at_a_second_request(send, again_at, kills):
    """A launcher may turn Ctrl-C into SIGTERM."""
    killed = []

    def restart():
        send(signal.SIGINT, 0)
        send(signal.SIGTERM, again_at)

    session = SimpleNamespace(restart=restart, kill=lambda: killed.append(1), stop=lambda **_: None)
    assert command._run(session, iter([]), has_command=True) == 128 + signal.SIGINT
    assert len(killed) == kills


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_copy_of_a_signal_does_not_keep_lock_from_leaving_the_queue(send, number):
    """A second request does."""
    with lock._exit_at_signals(StopRequests()):
        with pytest.raises(typer.Exit) as raised:
            send(number, 0)
        send(number, 0.02)
        with pytest.raises(typer.Exit):
            send(number, 2)
    assert raised.value.exit_code == 128 + number


@pytest.mark.parametrize(("again_at", "waits"), [(0.2, True), (2, False)])
def test_lock_waits_for_the_children_in_a_terminal_until_a_second_request(send, monkeypatch, again_at, waits):
    """The program has ended at Ctrl-C before the copy of the signal arrives."""
    monkeypatch.setattr(lock, "_is_in_foreground", lambda: True)
    program = lock.Program(["true"], {"PATH": "/usr/bin:/bin"}, StopRequests())
    signal.signal(signal.SIGINT, lambda number, _frame: program.forward(number))
    send(signal.SIGINT, 0)
    program.process.wait()
    send(signal.SIGINT, again_at)
    assert program._waits_for_children == waits


@pytest.mark.usefixtures("send")
def test_a_long_start_notices_a_signal_that_another_thread_has_received(tmp_path, monkeypatch):
    """A start may wait long for the state of another member."""
    node, started = BlockingNode(Config(data_dir=tmp_path), KvStateMachine()), Future()
    monkeypatch.setattr(node._thread, "start", lambda: started)
    signal.signal(signal.SIGTERM, lambda *_: started.done() or started.set_exception(InterruptedError()))
    threading.Timer(0.1, signal.raise_signal, [signal.SIGTERM]).start()
    (giving_up := threading.Timer(20, started.set_result, [None])).start()
    try:
        with pytest.raises(InterruptedError):
            node.start()
    finally:
        giving_up.cancel()
