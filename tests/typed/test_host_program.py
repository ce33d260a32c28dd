"""The wrappers of `heapq` behave like the originals in the rest of the process."""

import _heapq
import copy
import heapq
import inspect
import pickle  # noqa: TID251
import subprocess
import sys
from unittest import mock

import pytest

from octopii import TypedStateMachine

NAMES = sorted(name for name, function in vars(heapq).items() if inspect.isbuiltin(inspect.unwrap(function)))


class Waiting(TypedStateMachine, transactional=True):
    numbers: list[int]


@pytest.fixture(autouse=True)
def wrapped():
    Waiting()


def run(program, data=b""):
    done = subprocess.run([sys.executable, "-c", program], input=data, capture_output=True, timeout=60)
    assert done.returncode == 0, done.stderr.decode()


def test_wrappers_describe_themselves_like_the_originals():
    """Names, module, documentation and signature are the same."""
    assert len(NAMES) >= 8
    for name in NAMES:
        wrapper = getattr(heapq, name)
        original = getattr(_heapq, wrapper.__name__)
        assert wrapper is not original
        assert inspect.signature(wrapper) == inspect.signature(original)
        for attribute in ("__name__", "__qualname__", "__module__", "__doc__"):
            assert getattr(wrapper, attribute) == getattr(original, attribute)


def test_a_wrapper_is_not_bound_to_an_instance():
    """As the attribute of a class, it gets no `self`."""
    heap = [2]
    type("Queue", (), {"push": heapq.heappush})().push(heap, 1)
    assert heap == [1, 2]


def test_a_pickled_or_copied_wrapper_is_the_wrapper():
    """So it still works on the lists of a state."""
    for wrapper in (getattr(heapq, name) for name in NAMES):
        assert copy.deepcopy(wrapper) is wrapper
        for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
            assert pickle.loads(pickle.dumps(wrapper, protocol)) is wrapper


def test_a_wrapper_is_the_original_in_a_process_without_octopii():
    """Loading it does not import Octopii."""
    program = """
import heapq, pickle, sys
functions = pickle.load(sys.stdin.buffer)
assert all(function is getattr(heapq, name) for name, function in functions.items())
assert "octopii" not in sys.modules
"""
    run(program, pickle.dumps({name: getattr(heapq, name) for name in NAMES}))


@pytest.mark.parametrize("options", [{}, {"autospec": True}, {"spec": True}])
def test_a_wrapper_can_be_mocked(options):
    """The mock takes the arguments of the original, and a new state machine leaves it in place."""
    wrapper = heapq.heappush
    with mock.patch("heapq.heappush", **options) as push:
        Waiting()
        assert heapq.heappush is push
        heapq.heappush([], 1)
    push.assert_called_once_with([], 1)
    assert heapq.heappush is wrapper


def test_the_module_can_be_mocked():
    """`create_autospec` finds a callable for each wrapper."""
    module = mock.create_autospec(heapq)
    module.heappush([], 1)
    module.heappop([])
    assert module.mock_calls == [mock.call.heappush([], 1), mock.call.heappop([])]


@pytest.mark.slow
def test_a_patch_around_the_first_instance_does_not_remove_the_wrappers():
    """The patch restores the original when it ends, and the next instance wraps that."""
    run("""
import contextlib, heapq
from unittest import mock
from octopii import TypedStateMachine, command

class Waiting(TypedStateMachine, transactional=True):
    numbers: list[int] = [2, 3]

    @command
    def fail(self) -> None:
        heapq.heappush(self.numbers, 1)
        heapq.heapreplace(self.numbers, 9)
        raise KeyError

with mock.patch("heapq.heappush"), mock.patch("heapq.heapreplace", lambda heap, item: None):
    Waiting()
    assert isinstance(heapq.heappush, mock.Mock)
waiting = Waiting()
with contextlib.suppress(KeyError):
    waiting.fail()
assert waiting.numbers == [2, 3], waiting.numbers
""")


@pytest.mark.integration
def test_a_function_that_is_patched_in_stays_itself_in_its_module():
    """Through `heapq`, its writes to the state are tracked all the same, because the patch may never end."""
    run("""
import contextlib, heapq
from unittest import mock
from octopii import TypedStateMachine, command

class Waiting(TypedStateMachine, transactional=True):
    numbers: list[int] = [2, 3]

    @command
    def fail(self) -> None:
        heapq.heappush(self.numbers, 1)
        raise KeyError

def traced(function):
    return lambda heap, item: function(heap, item)

push = traced(heapq.heappush)
before = [push]
for patch in (mock.patch("heapq.heappush", push), contextlib.nullcontext()):
    with patch:
        waiting = Waiting()
        with contextlib.suppress(KeyError):
            waiting.fail()
    assert waiting.numbers == [2, 3], waiting.numbers
    assert push is before[0]
""")
