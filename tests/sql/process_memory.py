"""Measures the memory of a process."""

from pathlib import Path

from tests.support.linux import require_linux
from tests.support.processes import Server


def anonymous_memory_mib(server: Server) -> int:
    """Return the memory of a process without that of files, which the system can take back."""
    require_linux("/proc")
    assert server.process is not None
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) // 1024
