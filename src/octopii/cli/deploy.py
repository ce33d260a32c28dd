"""`octopii deploy`: a pause, so that members whose programs have one name change their code at the same log index."""

import time
from typing import Annotated, Final

import typer

from octopii.cli.cluster_reader import STATUS_TIMEOUT, ClusterReader, Node
from octopii.cli.common import Cluster, JsonOption, cluster_command, fail, print_change
from octopii.cli.exit_codes import EXIT_FAILED
from octopii.cli.rollout import is_standby

deploy: Final = typer.Typer(
    help="Pause and resume commands, for a deploy with one --program name or rolling_deploys = false.",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
)

PAUSE_TIMEOUT = 60.0
"""Default timeout of a pause, with the snapshots of all members, in seconds."""

POLL_SECONDS = 0.1


@deploy.command("pause")
@cluster_command(timeout=PAUSE_TIMEOUT)
def deploy_pause(cluster: Cluster, as_json: JsonOption = False) -> None:
    """Pause the state machine's commands, and wait until every member has a snapshot.

    All members can then change their code at the same log index. Commands and `compact` wait, and a caller whose
    timeout ends gets ClusterPaused. Queries, keys, locks and leases go on, and `self.clock` keeps running. A put or the
    release of a lock passes the commands that wait, even those that began before the pause.

    This command needs the role admin. In Python, it is `pause_commands()`, which does not wait for the snapshots.
    """
    deadline = time.monotonic() + cluster.timeout
    with ClusterReader(cluster, timeout=STATUS_TIMEOUT) as reader, cluster.connect() as client:
        client.read_index()  # fails like any other command if there is no leader
        if problems := _problems(reader.read(), index=0):
            fail(f"nothing was paused: {problems}; start or remove these members first", EXIT_FAILED)
        index = client.pause_commands()
        while problems := _problems(reader.read(), index=index):
            if time.monotonic() > deadline:
                remedy = "run this command again, or octopii deploy resume"
                fail(f"commands are paused, but do not deploy yet: {problems}; {remedy}", EXIT_FAILED)
            time.sleep(POLL_SECONDS)
    text = f"paused commands at entry {index}; restart the nodes one by one, then run octopii deploy resume"
    print_change(text, {"paused_at": index}, as_json=as_json)


def _problems(nodes: list[Node], *, index: int) -> str:
    """Say which members are not known to have a snapshot at this entry or a later one."""
    found = []
    for node in nodes:
        if "error" in node:
            found.append(f"{node['address']} does not reply ({node['error']})")
        elif node["failure"] is not None:
            found.append(f"node {node['id']} has stopped applying")
        elif node["snapshot"]["index"] < index and not is_standby(node):
            found.append(node["warnings"].get("snapshot") or f"node {node['id']} has no snapshot yet")
    return ", ".join(found)


@deploy.command("resume")
@cluster_command()
def deploy_resume(
    cluster: Cluster,
    force: Annotated[bool, typer.Option("--force", help="Resume even if the members run different code.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Apply commands again, once all members run the same code.

    This command refuses while a member is down or runs different code, unless you pass --force. It needs the role
    admin. In Python, it is `resume_commands()`.
    """
    with cluster.connect() as client:
        client.resume_commands(force=force)
    print_change("resumed commands", {"paused_at": None}, as_json=as_json)
