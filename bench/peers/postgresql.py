"""PostgreSQL on loopback: a primary and one synchronous standby. A commit returns when both have synced it.

If the host has no PostgreSQL, micromamba installs it beside the data, and both are deleted afterwards.
"""

import contextlib
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench import delays, measure
from bench.bare_cluster import free_ports

MISSING = "Install PostgreSQL or micromamba to measure PostgreSQL."

_START_SECONDS = 60


def is_available() -> bool:
    """Whether `running` finds the server, or can install it."""
    return bool(_find() or shutil.which("micromamba"))


def _find() -> Path | None:
    debian = sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True)  # these are not on the PATH
    found = shutil.which("postgres") or shutil.which("postgres", path=os.pathsep.join(debian))
    return None if found is None else Path(found).resolve().parent


def _install(prefix: str) -> Path:
    options = ["--quiet", "--yes", "--prefix", prefix, "--override-channels", "--channel", "conda-forge"]
    subprocess.run(["micromamba", "create", *options, "postgresql"], check=True)
    return Path(prefix) / "bin"


class _Servers(contextlib.ExitStack):
    """A directory, and the programs that run in it."""

    def prepare(self) -> None:
        """Create the directory, and find the programs."""
        measure.WORK.mkdir(exist_ok=True)
        self.password, parent, user = secrets.token_hex(16), measure.WORK, dict[str, Any]()
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            user = {"user": "nobody", "group": pwd.getpwnam("nobody").pw_gid, "extra_groups": []}
            if subprocess.run(["test", "-x", parent], check=False, **user).returncode:
                parent = Path("/var/tmp")  # unlike /tmp, this is on a disk
        directory = self.enter_context(tempfile.TemporaryDirectory(dir=parent))
        if user:
            shutil.chown(directory, "nobody")
        self._programs = _find() or _install(f"{directory}/programs")
        self._log = Path(directory) / "log"
        own = {"PATH": os.defpath, "LC_ALL": "C", "PGHOST": "127.0.0.1", "PGUSER": "bench", "PGDATABASE": "postgres"}
        own |= {name: os.environ[name] for name in delays.VARIABLES if name in os.environ}
        self._how = {"cwd": directory, "env": own | {"PGPASSWORD": self.password}, **user}
        self._how["stderr"] = self.enter_context(self._log.open("a"))
        (Path(directory) / "password").write_text(self.password)
        shutil.chown(f"{directory}/password", user.get("user", os.geteuid()))

    def run(self, program: str, *arguments: str) -> str:
        """Return the output of a program."""
        ran = subprocess.run([self._programs / program, *arguments], stdout=subprocess.PIPE, check=False, **self._how)
        assert ran.returncode == 0, self._log.read_text()
        return ran.stdout.decode().strip()

    def start(self, data: str, port: int, *settings: str) -> None:
        """Start a server, which runs until the end of the block."""
        options = ["-D", data, "-h", "127.0.0.1", "-p", str(port), "-k", "", *(f"--{each}" for each in settings)]
        server = self.enter_context(subprocess.Popen([self._programs / "postgres", *options], **self._how))
        self.callback(server.send_signal, signal.SIGQUIT)

    def wait_for(self, port: int, query: str) -> str:
        """Return the result of a query, as soon as it has one."""
        deadline = time.monotonic() + _START_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(AssertionError):  # the server has not started yet
                if result := self.run("psql", "-XAt", "-p", str(port), "-c", query):
                    return result
            time.sleep(0.1)
        raise AssertionError(f"no result of {query} within {_START_SECONDS} s: {self._log.read_text()}")


@contextlib.contextmanager
def running() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name of the contestant, with its version, and Django's settings for the primary."""
    with _Servers() as servers:
        servers.prepare()
        servers.run("initdb", "--no-sync", "-A", "scram-sha-256", "--pwfile=password", "-EUTF8", "-Ubench", "primary")
        port, standby_port = free_ports(2)
        servers.start("primary", port, "synchronous_standby_names=*")
        version = servers.wait_for(port, "SHOW server_version").split()[0]
        servers.run("pg_basebackup", "-p", str(port), "-D", "standby", "-R", "--checkpoint=fast")
        servers.start("standby", standby_port)
        servers.wait_for(port, "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'")
        database = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port, "NAME": "postgres"}
        database |= {"USER": "bench", "PASSWORD": servers.password, "OPTIONS": {"sslmode": "disable"}}
        yield f"PostgreSQL {version}", database
