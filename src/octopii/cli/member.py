"""`octopii member`: lists and changes the members of a cluster.

Each command completes the whole change. If it is interrupted or runs into its timeout, the same command continues where
it stopped.
"""

import sys
import time
from typing import Annotated, Any, Final

import typer
from rich.table import Table

from octopii.cli.common import (
    Cluster,
    JsonOption,
    cluster_command,
    fail,
    one_line_errors,
    print_change,
    print_json,
    table_console,
)
from octopii.cli.exit_codes import EXIT_FAILED, EXIT_NOT_APPLIED, EXIT_USAGE
from octopii.cli.terminal import escape_controls
from octopii.client.api.operations import promote_learner, remove_node
from octopii.client.client import BlockingClient
from octopii.config import MAX_NODE_ID, Config
from octopii.errors import ConfigError, NotApplied, OctopiiError, OutcomeUnknown
from octopii.replica.cluster.admission import unused_id
from octopii.wire.requests import MemberChange

CATCH_UP_TIMEOUT = 3600.0
"""Default timeout of commands that wait for a new member, in seconds. A large snapshot takes a while on a slow link."""

STOP_TIMEOUT = 60.0
"""Default timeout of `member leave`, in seconds."""

_LOOK_AGAIN_SECONDS = 0.2
_APPLY_SECONDS = 2.0  # no longer, so that the commands also work while a state machine stands still
_CALL_SECONDS = 10.0  # for one call; a lost one is repeated

member: Final = typer.Typer(
    help="List and change the members of the cluster.",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
)

NewId = Annotated[int, typer.Argument(metavar="ID", min=1, help="Id of the new node, never used before.")]
_NAME_HELP = "Its id, or its address, or the host name in it."


@member.command("list")
@cluster_command()
def member_list(cluster: Cluster, as_json: JsonOption = False) -> None:
    """List the members with their addresses and roles."""
    with cluster.connect(longest_call=_CALL_SECONDS) as client:
        members = _members(client)
    listed = [{"id": node_id, **members[node_id]} for node_id in sorted(members)]
    if as_json:
        print_json(listed)
        return
    table = Table(box=None, pad_edge=False)
    for heading in ("id", "address", "role"):
        table.add_column(heading)
    for one in listed:
        role = one["role"] if one["connected"] else f"{one['role']}, not connected"
        table.add_row(str(one["id"]), escape_controls(one["address"]), role)
    table_console().print(table)


@member.command("add")
@cluster_command(timeout=CATCH_UP_TIMEOUT)
def member_add(
    cluster: Cluster,
    node_id: NewId,
    address: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of the new node.")],
    learner: Annotated[
        bool, typer.Option("--learner", help="Only add it as a learner, which gets all data but has no vote.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Add a node, wait until it has caught up, and make it a voter.

    With a member list, you need this command only for a permanent learner, because a new node joins by itself. If
    all voters move to new addresses together, restart them once more, so that they reach such a learner again.

    \b
    Example: add a fourth voter to a cluster with a member list.
      octopii serve --bind 127.0.0.1:5004 \\
        --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003,127.0.0.1:5004
    Example: start a node with a fixed id, and add it as a learner.
      octopii serve --node-id 4 --bind 127.0.0.1:5004
      octopii member add 4 127.0.0.1:5004 --learner
    """
    with cluster.connect(longest_call=_CALL_SECONDS) as client:
        change = _Change(client, cluster.timeout)
        change.add_learner(_members(client), node_id, address)
        if not learner:
            change.complete(node_id, [promote_learner(node_id)])
    role = "learner" if learner else "voter"
    print_change(f"node {node_id} is a {role}", {"id": node_id, "address": address, "role": role}, as_json=as_json)


@member.command("promote")
@cluster_command(timeout=CATCH_UP_TIMEOUT)
def member_promote(
    cluster: Cluster,
    node_id: Annotated[str, typer.Argument(metavar="ID", help=f"The learner. {_NAME_HELP}")],
    as_json: JsonOption = False,
) -> None:
    """Wait until a learner has caught up, and make it a voter."""
    with cluster.connect(longest_call=_CALL_SECONDS) as client:
        found = _find_id(client, node_id)
        _require_member(_members(client), found)
        _Change(client, cluster.timeout).complete(found, [promote_learner(found)])
    print_change(f"node {found} is a voter", {"id": found, "role": "voter"}, as_json=as_json)


@member.command("replace")
@cluster_command(timeout=CATCH_UP_TIMEOUT)
def member_replace(
    cluster: Cluster,
    node_id: Annotated[int, typer.Argument(metavar="ID", min=1, help="The member to replace; it may be lost.")],
    replacement: Annotated[
        tuple[int, str], typer.Option("--with", metavar="ID HOST:PORT", help="Id, never used before, and address.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Replace a member by a new node, without a moment with fewer working members than before.

    The new node is added and catches up. Then it gets the vote of the old one, which is removed in the same step.

    This command is for nodes with fixed ids. With a member list, start an empty node under the lost member's address.
    If the address changes, remove the lost member first.

    If you use a tunnel, open it to a member that stays, because the command waits until it leads to a running node.

    \b
    Example: with a member list, replace a lost member under another address.
      octopii member remove 127.0.0.1:5003
      octopii serve --bind 127.0.0.1:5004 \\
        --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5004
    Example: with fixed ids, start a node without peers to replace node 3.
      octopii serve --node-id 4 --bind 127.0.0.1:5004
      octopii member replace 3 --with 4 127.0.0.1:5004
    """
    new_id, address = replacement
    if new_id == node_id:
        fail(f"the new node needs another id than {node_id}: an id is never used again", EXIT_USAGE)
    with cluster.connect(longest_call=_CALL_SECONDS) as client:
        members = _members(client)
        change = _Change(client, cluster.timeout)
        if members.get(new_id, {}).get("role") != "voter":
            _require_member(members, node_id)
            change.add_learner(members, new_id, address)
            change.complete(new_id, [promote_learner(new_id), remove_node(node_id)])
        elif node_id not in client.node_status()["removed"]:
            # The new node is a voter already. That is fine if an earlier run of this command has removed the old
            # member, but a mistyped id must not look like such a success.
            _require_member(members, node_id)
        if node_id in change.final_members():
            # The new node got its vote in another way. To remove the old member now would shrink the cluster, which
            # the operator has not asked for.
            fail(f"node {new_id} is already a voter; to go on, run: octopii member remove {node_id}", EXIT_USAGE)
    text = f"node {new_id} has replaced node {node_id}"
    print_change(text, {"id": new_id, "address": address, "role": "voter", "replaced": node_id}, as_json=as_json)


@member.command("remove")
@cluster_command()
def member_remove(
    cluster: Cluster,
    node_id: Annotated[str, typer.Argument(metavar="ID", help=f"The member to remove. {_NAME_HELP}")],
    as_json: JsonOption = False,
) -> None:
    """Remove a member, which may be lost. Its id is never used again.

    The cluster refuses any change after which too few voters would be connected and working.

    With a member list, a removed node keeps running and keeps its data. It does not rejoin by itself, even after a
    restart, but `octopii member set` takes it back. An empty node at its address is admitted as a new member.
    """
    with cluster.connect() as client:
        found = _find_id(client, node_id)
        client.remove_node(found)
    print_change(f"node {found} is removed", {"id": found, "role": None}, as_json=as_json)


@member.command("set")
@cluster_command(timeout=STOP_TIMEOUT)
def member_set(
    cluster: Cluster,
    names: Annotated[str, typer.Argument(metavar="HOST:PORT,...", help="The new value of serve --members.")],
    as_json: JsonOption = False,
) -> None:
    """Make the members those of a list, in a cluster whose nodes run with --members.

    Removes the members that are not listed; stop their nodes afterwards. A list that both adds and removes members is
    refused, because that is usually a typing error.

    \b
    Example: go from five members to three.
      octopii member set 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003

    For each listed name that is no member, the command adds a learner and does not wait for it. Only a node that was
    removed earlier, and still has its data, needs that. The node takes the learner's id, keeps its log, and catches up.
    An embedded node first stops with a `failure` that asks you to start it again.
    """
    with one_line_errors():
        wanted = list(Config(members=names).members)
    with cluster.connect(longest_call=_CALL_SECONDS) as client:
        members = _members(client)
        current = dict.fromkeys(members[node_id]["address"] for node_id in sorted(members))
        added = [name for name in wanted if name not in current]
        removed = [name for name in current if name not in wanted]
        if added and removed:
            # Names are compared as strings, so a list in another spelling would remove every member.
            fail(
                f"the list would add {', '.join(added)} and remove {', '.join(removed)}, so nothing was changed; spell "
                "the names as octopii member list does, or add in one step and remove in another",
                EXIT_USAGE,
            )
        _Change(client, cluster.timeout).set_names(wanted)
    done = [f"{name} is added" for name in added] + [f"{name} is removed" for name in removed]
    result: dict[str, object] = {"members": wanted, "added": added, "removed": removed}
    print_change(escape_controls("; ".join(done)) or "the members are those of the list", result, as_json=as_json)


@member.command("leave")
@cluster_command(timeout=STOP_TIMEOUT)
def member_leave(
    cluster: Cluster,
    node_id: Annotated[str, typer.Argument(metavar="ID", help=f"The running member. {_NAME_HELP}")],
    as_json: JsonOption = False,
) -> None:
    """Remove a running member, and wait until it has stopped. Then its host can be switched off.

    If the command cannot reach the leaving node, as through a tunnel, it does not wait for that process to stop.
    """
    deadline = time.monotonic() + cluster.timeout
    with cluster.connect(longest_call=_CALL_SECONDS) as client:
        found = _find_id(client, node_id)
        members = _members(client)
        was_removed = found in client.node_status()["removed"]  # for example by an earlier run of this command
        if not was_removed:
            _require_member(members, found)
            _Change(client, cluster.timeout).remove(found)
    if found in members:  # the cluster forgets the address of a removed node, so a later run cannot wait for it
        with cluster.connect_to(members[found]["address"], timeout=_CALL_SECONDS) as leaving:
            while _takes_part(leaving):
                if time.monotonic() > deadline:
                    fail(f"node {found} is removed, but its process has not noticed: stop it", EXIT_FAILED)
                time.sleep(_LOOK_AGAIN_SECONDS)
    print_change(f"node {found} has left the cluster", {"id": found, "role": None}, as_json=as_json)


def _members(client: BlockingClient) -> dict[int, Any]:
    """Return the address and the role of each member, by id."""
    index = client.read_index()  # the list is stale until the node has applied this entry
    deadline = time.monotonic() + _APPLY_SECONDS
    while (status := client.node_status())["applied_index"] < index and time.monotonic() < deadline:
        time.sleep(_LOOK_AGAIN_SECONDS)
    return {int(node_id): info for node_id, info in status["members"].items()}


def _find_id(client: BlockingClient, text: str) -> int:
    """Return the id that is given, or that of the member with this address, host, or first label of its host."""
    if text.isascii() and text.isdigit():
        if len(text) > len(str(MAX_NODE_ID)) or not 1 <= int(text) <= MAX_NODE_ID:
            fail(f"an id is a number from 1 to {MAX_NODE_ID}, not {text}", EXIT_USAGE)
        return int(text)
    addresses = {node_id: info["address"] for node_id, info in sorted(_members(client).items())}
    hosts = {node_id: address.rpartition(":")[0] for node_id, address in addresses.items()}
    found = [each for each, host in hosts.items() if text in (addresses[each], host, host.partition(".")[0])]
    if len(found) != 1:  # even a whole address fits two members while a successor replaces its predecessor
        listed = ", ".join(f"node {each} at {addresses[each]}" for each in found or addresses)
        problem = "fits several members; choose by id" if found else "is not a member; the members are"
        fail(f"{text!r} {problem}: {listed}", EXIT_USAGE)
    return found[0]


def _require_member(members: dict[int, Any], node_id: int) -> None:
    if node_id not in members:
        fail(f"node {node_id} is not a member; the members are {', '.join(map(str, sorted(members)))}", EXIT_USAGE)


def _takes_part(client: BlockingClient) -> bool:
    """Whether a node runs, and has not noticed yet that it was removed."""
    try:
        return client.node_status()["refused"] is None
    except OctopiiError:
        return False


class _Change:
    """A change of the members that takes several steps. Each looks first at what has been done already."""

    def __init__(self, client: BlockingClient, timeout: float) -> None:
        self._client = client
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout
        self._reported = ""

    def add_learner(self, members: dict[int, Any], node_id: int, address: str) -> None:
        """Add a node as a learner, unless it is one of `members` already."""
        while node_id not in members:
            try:
                self._client.add_learner(node_id, address)
                return
            except (NotApplied, OutcomeUnknown) as error:
                self._wait(str(error))
            members = _members(self._client)
        if members[node_id]["address"] != address:
            fail(f"node {node_id} is already a member, at {members[node_id]['address']}", EXIT_USAGE)

    def complete(self, node_id: int, changes: list[MemberChange]) -> None:
        """Wait until a learner has caught up, and make these changes in one step. They make it a voter."""
        while True:
            try:
                members = _members(self._client)
                _require_member(members, node_id)  # another operator may have removed it
                if members[node_id]["role"] == "voter":
                    return
                progress = self._client.peer_progress(node_id)
                if progress["caught_up"]:
                    self._client.change_membership(changes)
                else:
                    self._wait(_missing(node_id, progress))
            except (NotApplied, OutcomeUnknown) as error:
                self._wait(str(error))

    def remove(self, node_id: int) -> None:
        """Remove a member, as soon as the cluster can do without it."""
        while True:
            try:
                if node_id in _members(self._client):
                    self._client.remove_node(node_id)
                return
            except (NotApplied, OutcomeUnknown) as error:
                self._wait(str(error))

    def set_names(self, names: list[str]) -> None:
        """Remove the members that have none of these names, and add a learner for each new name."""
        while True:
            try:
                members = _members(self._client)
                unlisted = [node_id for node_id, info in members.items() if info["address"] not in names]
                present = {info["address"] for info in members.values()}
                missing = [name for name in names if name not in present]
                if unlisted:
                    self._client.remove_node(_next_to_remove(members, unlisted))
                elif missing:
                    used = {*members, *self._client.node_status()["removed"]}
                    position = names.index(missing[0]) + 1
                    self._client.add_learner(unused_id(position, len(names), used), missing[0])
                else:
                    self.final_members()
                    return
            except (NotApplied, OutcomeUnknown, ConfigError) as error:
                # The leader admits and removes listed nodes too, so a step may no longer fit, which is a `ConfigError`.
                # The next round looks at the members again.
                self._wait(str(error))

    def final_members(self) -> set[int]:
        """Wait until the old voters of a joint change are no longer needed, and return the ids of all members."""
        while True:
            try:
                self._client.read_index()
                conf = self._client.node_status()["conf_state"]
                if not conf["voters_outgoing"]:
                    return {*conf["voters"], *conf["learners"]}
                self._wait("the new voters are taking over")
            except (NotApplied, OutcomeUnknown) as error:
                self._wait(str(error))

    def _wait(self, reason: str) -> None:
        """Wait a moment, and print each new reason. At the deadline, end the command."""
        if time.monotonic() > self._deadline:
            text = f"not complete within {self._timeout:g} s: {reason}; run the same command again to continue"
            fail(text, EXIT_NOT_APPLIED)
        if reason != self._reported:
            print(f"waiting: {escape_controls(reason)}", file=sys.stderr, flush=True)
            self._reported = reason
        time.sleep(_LOOK_AGAIN_SECONDS)


def _next_to_remove(members: dict[int, Any], unlisted: list[int]) -> int:
    """Return the highest of these ids, but a member that is down before any that is running.

    Without the running one, too few of the remaining voters might be working, and the leader would refuse the change.
    """
    down = [node_id for node_id in unlisted if not members[node_id]["connected"]]
    return max(down or unlisted)


def _missing(node_id: int, progress: dict[str, Any]) -> str:
    """Say what a learner lacks before it can vote."""
    if not progress["connected"]:
        return f"node {node_id} is not connected; start it with its id and an empty data directory"
    if progress["snapshot"]:
        return f"node {node_id} is receiving a snapshot"
    if progress["match"] and not progress["working"]:
        return f"node {node_id} does not apply commands yet; if this lasts, see its log output"
    return f"node {node_id} is receiving the log"
