"""Reads the status of all nodes of a cluster.

A member is asked through a node that has replied, because the members' own addresses may not be reachable from here.
It is dialled only if that fails. Its reply may name further members, so the search goes on until every member has a
record. The nodes may contradict each other: `_Findings.add` decides which record counts for an id, and
`ClusterReader._learn_members` decides who is a member.
"""

from collections.abc import Set
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from types import TracebackType
from typing import Any

from octopii.cli.common import Cluster
from octopii.client.client import BlockingClient
from octopii.errors import ConfigError, NoLeader, OctopiiError, RefusedError, WrongCluster

STATUS_TIMEOUT = 3.0
"""Default timeout of a status request, in seconds."""

MAX_ASKED_AT_ONCE = 16

Node = dict[str, Any]
"""The status of a node, or its address and `error` if it did not reply."""


class _Findings:
    """What one reading of the cluster has found so far."""

    def __init__(self) -> None:
        self.dialled: dict[str, Node] = {}
        """The outcome at each address that was dialled, in that order. No address is dialled twice."""
        self.by_id: dict[int, Node] = {}
        """The record that counts for each id."""
        self.asked: set[int] = set()
        """The members that were asked by their id. None is asked twice."""

    def add(self, node: Node) -> None:
        """Keep a record, unless its id has one that is as good.

        A node may be reached twice, for example through a tunnel and at its own address. The first record wins, and
        the given addresses come first, so the node is shown at the address that the user knows.

        The exception is that the reply of a node with data wins against any other record. An empty node shows its
        position in the member list as its id, which may be the id of a member that is running elsewhere.
        """
        node_id = node["id"]
        if node_id not in self.by_id or (node.get("cluster_id") and not self.has_replied(node_id)):
            self.by_id[node_id] = node

    def has_replied(self, member: int) -> bool:
        """Whether a node with data has replied under this id."""
        return bool(self.by_id.get(member, {}).get("cluster_id"))

    def yet_to_ask(self, members: Set[int]) -> list[int]:
        """Return those of these members that have neither replied nor been asked."""
        return sorted(member for member in members - self.asked if not self.has_replied(member))

    @property
    def replies(self) -> list[Node]:
        """The records that count, of the nodes that have replied."""
        return [node for node in self.by_id.values() if "error" not in node]


class ClusterReader:
    """Asks the nodes of a cluster for their status, and keeps the connections."""

    def __init__(self, cluster: Cluster, *, timeout: float) -> None:
        self._cluster = cluster
        self._timeout = timeout
        self._clients: dict[str, BlockingClient] = {}
        # The address of each member. It outlasts a reading, so that `status --watch` goes on when the given nodes stop.
        self._members: dict[int, str] = {}

    def __enter__(self) -> "ClusterReader":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        while self._clients:
            self._clients.popitem()[1].close()

    def read(self) -> list[Node]:
        """Ask the given nodes, and the members that they name. Raises `WrongCluster` if they are of several clusters.

        Returns one record per node, sorted by id, and then one for each address that has failed and is not that of a
        member. A node that replied has `lag`, the entries that it is behind.
        """
        found = _Findings()
        with ThreadPoolExecutor(MAX_ASKED_AT_ONCE) as pool:
            for node in self._dial(pool, found, self._cluster.addresses):
                found.add(node)
            self._learn_members(found.replies)
            while missing := found.yet_to_ask(self._members.keys()):
                self._ask_members(pool, found, missing)
                self._learn_members(found.replies)

        _require_one_cluster(found.dialled)
        _add_lag(found.replies)
        nodes = [found.by_id[node_id] for node_id in sorted(found.by_id)]
        return nodes + self._failures_without_member(found)

    def _learn_members(self, replies: list[Node]) -> None:
        """Note the members that these nodes name."""
        # A node that lags has an old list. So the node that has applied most comes last, and its addresses win.
        for node in sorted(replies, key=lambda node: node["applied_index"]):
            for node_id, member in node["members"].items():
                self._members[int(node_id)] = member["address"]

        # An id is never used again, so one node that knows of a removal wins against all that still list the member.
        for node in replies:
            for node_id in node["removed"]:
                self._members.pop(node_id, None)

    def _ask_members(self, pool: Executor, found: _Findings, missing: list[int]) -> None:
        """Give each of these members a record: a relayed status, or else a status that was dialled, or an error."""
        found.asked.update(missing)
        relays = list(found.dialled.values())
        for node in pool.map(partial(self._fetch_through, relays), missing):
            if node is not None:
                found.add(node)

        unreached = {node_id: self._members[node_id] for node_id in missing if not found.has_replied(node_id)}
        addresses = sorted(address for address in unreached.values() if address)
        for node in self._dial(pool, found, addresses):
            found.add(node)

        for node_id, address in unreached.items():
            if node_id not in found.by_id:
                found.add(_without_reply(node_id, address, found.dialled.get(address)))

    def _dial(self, pool: Executor, found: _Findings, addresses: list[str]) -> list[Node]:
        """Dial the addresses that are new to this reading, and return the status of each node that replies."""
        new = [address for address in dict.fromkeys(addresses) if address not in found.dialled]
        outcomes = list(pool.map(self._fetch, new))
        found.dialled.update(zip(new, outcomes, strict=True))
        return [node for node in outcomes if "error" not in node]

    def _failures_without_member(self, found: _Findings) -> list[Node]:
        """Return the errors at addresses that no member has. They have no id, but may show a mistyped address."""
        addresses = sorted(found.dialled.keys() - self._members.values())
        return [found.dialled[address] for address in addresses if "error" in found.dialled[address]]

    def _fetch_through(self, relays: list[Node], node_id: int) -> Node | None:
        """Return the status of a member, if the first node that is connected to it passes the request on."""
        relay = next((node for node in relays if _is_connected(node, node_id)), None)
        if relay is None:
            return None
        try:
            status = self._clients[relay["address"]].node_status(node_id=node_id)
        except OctopiiError:
            return None  # the member is dialled next, and an error of that attempt is shown instead
        return {"address": self._members[node_id], **status}

    def _fetch(self, address: str) -> Node:
        """Return a node's own status, even if another node leads."""
        client = self._clients.pop(address, None) or self._cluster.connect_to(address, timeout=self._timeout)
        try:
            found = {"address": address, **client.node_status()}
        except ConfigError:
            client.close()
            raise
        except OctopiiError as error:
            client.close()  # the next attempt begins at once, without the delay of a client that has failed
            if isinstance(error, RefusedError):
                return {"address": address, "error": str(error), "refused": True}
            reason = error.unreachable.get(address) if isinstance(error, NoLeader) else None
            return {"address": address, "error": reason or str(error)}
        self._clients[address] = client
        return found


def _is_connected(node: Node, member: int) -> bool:
    return bool(node.get("members", {}).get(str(member), {}).get("connected"))


def _without_reply(node_id: int, address: str, outcome: Node | None) -> Node:
    """Return the record of a member that has not replied. `outcome` is that of dialling its address, if it has one."""
    if outcome is None:
        return {"id": node_id, "address": address, "error": "it has no address"}
    if "error" in outcome:
        return {**outcome, "id": node_id}
    # A successor has the address of the member that it replaces, which stays a voter until the successor has caught up.
    return {"id": node_id, "address": address, "error": f"node {outcome['id']} runs at this address"}


def _require_one_cluster(dialled: dict[str, Node]) -> None:
    """Raise `WrongCluster` if the nodes at these addresses belong to several clusters. An empty node belongs to none.

    Clusters use the same ids, so the records that count for each id might not show the second cluster.
    """
    clusters = {node["cluster_id"]: address for address, node in dialled.items() if node.get("cluster_id")}
    if len(clusters) > 1:
        raise WrongCluster("; ".join(f"{address} belongs to cluster {found}" for found, address in clusters.items()))


def _add_lag(replies: list[Node]) -> None:
    """Note in each status how many committed entries its node has yet to apply."""
    committed = max((node["commit_index"] for node in replies), default=0)
    for node in replies:
        node["lag"] = max(0, committed - node["applied_index"])
