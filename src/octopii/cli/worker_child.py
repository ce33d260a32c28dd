"""The program that `octopii worker --processes` starts for each child, and how it starts it."""

import os
import subprocess
import sys

import msgspec

from octopii.base.tracing import WORKER_SERVER
from octopii.cli.instrumentation import instrumented_environment
from octopii.cli.task_modules import load_task_module, set_up_output
from octopii.cli.terminal import set_up_streams
from octopii.errors import ConfigError
from octopii.worker.child import Tasks, run_child
from octopii.worker.discovery import find_tasks

_SETTINGS = "OCTOPII_WORKER_CHILD"
"""The environment variable that has the `_Settings` of a child, as ASCII."""


class _Settings(msgspec.Struct):
    """Texts are bytes here, because those of a command line need not be Unicode."""

    modules: list[bytes]
    log_format: str
    server: str
    path: list[bytes]
    arguments: list[bytes]


class ChildLauncher:
    """Create it before the modules are imported. A child then imports them as its parent did, whatever they change."""

    def __init__(self, modules: list[str], log_format: str, server: str) -> None:
        encoded = [[os.fsencode(each) for each in texts] for texts in (modules, sys.path, sys.argv)]
        settings = _Settings(encoded[0], log_format, server, encoded[1], encoded[2])
        self._environment = instrumented_environment() | {_SETTINGS: msgspec.json.encode(settings).decode()}
        self._directory = os.getcwd()
        flags = {"-B": sys.flags.dont_write_bytecode, "-E": sys.flags.ignore_environment, "-s": sys.flags.no_user_site}
        self._command = [
            sys.executable,
            *(flag for flag, is_set in flags.items() if is_set),
            *["-O"] * sys.flags.optimize,
            *(f"-W{option}" for option in sys.warnoptions),
            f"-Xutf8={sys.flags.utf8_mode}",
            "-P",  # a file in the current directory must not hide a module that Octopii needs
            "-m",
            __name__,
        ]

    def __call__(self, channel: int, lifeline: int) -> "subprocess.Popen[bytes]":
        """Start a child; raises `OSError`."""
        return subprocess.Popen(
            [*self._command, str(channel), str(lifeline)],
            stdin=subprocess.DEVNULL,
            pass_fds=(channel, lifeline),
            cwd=self._directory,
            env=self._environment,
            start_new_session=True,
        )


def _main() -> None:
    settings = msgspec.json.decode(os.environ.pop(_SETTINGS), type=_Settings)
    channel, lifeline = map(int, sys.argv[1:])
    sys.path[:], sys.argv[:] = map(os.fsdecode, settings.path), map(os.fsdecode, settings.arguments)
    set_up_streams()
    WORKER_SERVER.set(settings.server)

    def load() -> Tasks:
        modules = [load_task_module(os.fsdecode(name)) for name in settings.modules]
        set_up_output(settings.log_format, modules)
        try:
            return find_tasks(modules)
        except ValueError as error:
            raise ConfigError(str(error), field="module") from None

    run_child(channel, lifeline, load)


if __name__ == "__main__":
    _main()
