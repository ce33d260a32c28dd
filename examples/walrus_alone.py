"""A durable task queue on one host, with Walrus alone: no node and no network.

    python walrus_alone.py

A worker fails in the middle of the queue. When the log is opened again, the worker continues with the failed task.
"""

import tempfile

from octopii.walrus import Walrus


def work(directory: str, *, fails_at: bytes | None = None) -> None:
    """Do the tasks after the topic's cursor. A crash before `commit` repeats a task, and never skips one."""
    with Walrus(directory) as log:
        while entry := log.read_next("tasks", checkpoint=False):
            if entry.data == fails_at:
                raise RuntimeError(entry.data.decode())
            print("done:", entry.data.decode())
            log.commit("tasks", entry.offset + 1)
            log.trim("tasks", entry.offset + 1)  # there is no other reader, so the entry can go


def main() -> None:
    """Store three tasks, and let two runs of the worker do them."""
    with tempfile.TemporaryDirectory() as directory:  # use a permanent directory in production
        with Walrus(directory) as log:
            log.extend("tasks", [b"resize a.png", b"resize b.png", b"resize c.png"])  # on disk together, or not at all
        print("stored 3 tasks")

        try:
            work(directory, fails_at=b"resize b.png")
        except RuntimeError as error:
            print("failed:", error)
        work(directory)

        with Walrus(directory) as log:
            print("tasks left in the log:", len(list(log.read("tasks"))))


if __name__ == "__main__":
    main()
