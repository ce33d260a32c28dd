"""A task queue on three nodes, with workers in separate processes.

    python task_workers.py

Each worker claims a task with a lease of two seconds. The first worker is killed while it has a task. When the lease
has expired, another worker claims the task again. So each task is done at least once. If a task must not take effect
twice, pass its id on, so that the system it changes can detect duplicates.
"""

import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

from octopii import BlockingClient, CommandError, Config, NotApplied, OctopiiRuntime, OutcomeUnknown, QueueEmpty
from octopii.machines import TaskQueueStateMachine

addresses = {1: "127.0.0.1:5071", 2: "127.0.0.1:5072", 3: "127.0.0.1:5073"}
lease_seconds = 2
tasks = 20


def work(name: str, seconds: float) -> None:
    """Claim and complete tasks until killed; each task takes `seconds`."""
    with BlockingClient(list(addresses.values())) as client:
        while True:
            try:
                work_once(client, name, seconds)
            except (NotApplied, OutcomeUnknown) as error:  # a task that was claimed returns when its lease expires
                print(f"{name} tries again: {error}", file=sys.stderr)
                time.sleep(1)


def work_once(client: BlockingClient, name: str, seconds: float) -> None:
    """Do one task, or wait until there is one."""
    try:
        task = json.loads(client.propose(f"CLAIM\t{name}\t{lease_seconds}"))
    except QueueEmpty:
        for pending in client.observe("PENDING"):  # the cluster tells when there is one
            if pending != b"0":
                break
        return
    time.sleep(seconds)  # the work itself
    # With the worker's name, COMPLETE is rejected if another worker has claimed the task meanwhile.
    with contextlib.suppress(CommandError):
        client.propose(f"COMPLETE\t{task['id']}\t{name}")


def worker(name: str, seconds: float) -> "subprocess.Popen[bytes]":
    """Start a worker process."""
    return subprocess.Popen([sys.executable, __file__, name, str(seconds)])


def task(client: BlockingClient, number: int) -> dict[str, object]:
    """Return the queue's record of a task."""
    record: dict[str, object] = json.loads(client.query(f"DESCRIBE\t{number}"))
    return record


def wait_until(condition: Callable[[], bool]) -> None:
    """Poll a condition; raises `TimeoutError` after a minute."""
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the condition did not become true within 60 s")
        time.sleep(0.1)


def main() -> None:
    """Run three nodes in this process, and three workers in others."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())  # use a permanent directory in production
        runtime = stack.enter_context(OctopiiRuntime())
        for node_id, address in addresses.items():
            config = Config(
                node_id=node_id,
                bind_addr=address,
                peers={peer: peer_address for peer, peer_address in addresses.items() if peer != node_id},
                data_dir=f"{directory}/node-{node_id}",
                is_initial_leader=node_id == 1,
            )
            stack.enter_context(runtime.node(config, TaskQueueStateMachine()))
        client = stack.enter_context(BlockingClient(list(addresses.values())))

        for number in range(1, tasks + 1):
            client.propose(f"SUBMIT\tvideo-{number}.mp4")
        print(f"submitted {tasks} tasks")

        stuck = worker("worker-1", seconds=3600)
        wait_until(lambda: task(client, 1)["status"] == "Assigned")
        stuck.kill()
        stuck.wait()
        print("killed worker-1 while it had task 1")

        others = [worker("worker-2", seconds=0.05), worker("worker-3", seconds=0.05)]
        try:
            wait_until(lambda: all(task(client, n)["status"] == "Completed" for n in range(1, tasks + 1)))
        finally:
            for other in others:
                other.kill()
                other.wait()
        first = task(client, 1)
        print(f"completed {tasks} tasks; task 1 took {first['attempts']} attempts")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        work(sys.argv[1], float(sys.argv[2]))
    else:
        main()
