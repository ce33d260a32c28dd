"""Reads the status of all nodes of a cluster.

A member is asked through a node that has replied, because the members' own addresses may not be reachable from here.
It is dialled only if that fails.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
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


class ClusterReader:
    """Asks the nodes of a cluster for their status, and keeps the connections."""

    def __init__(self, cluster: Cluster, *, timeout: float) -> None:
        self._cluster = cluster
        self._timeout = timeout
        self._clients: dict[str, BlockingClient] = {}
        self._addresses: dict[int, str] = {}  # of the members so far, in case the given nodes stop

    def __enter__(self) -> "ClusterReader":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        while self._clients:
            self._clients.popitem()[1].close()

    def read(self) -> list[Node]:
        """Ask the given nodes, and the members that they name. Raises `WrongCluster` if they are of several clusters.

        Returns one record per node, sorted by id. A node that replied has `lag`, the entries that it is behind.
        """
        given = list(dict.fromkeys(self._cluster.addresses))
        with ThreadPoolExecutor(MAX_ASKED_AT_ONCE) as pool:
            dialled = dict(zip(given, pool.map(self._fetch, given), strict=True))
            by_id = {node["id"]: node for node in reversed(dialled.values()) if "id" in node}
            while missing := sorted(self._members(by_id).keys() - by_id.keys()):
                relayed = pool.map(partial(self._fetch_through, list(dialled.values())), missing)
                by_id |= {node["id"]: node for node in relayed if node is not None}
                left = {node_id: self._addresses[node_id] for node_id in missing if node_id not in by_id}
                new = sorted(set(left.values()) - dialled.keys() - {""})
                dialled |= zip(new, pool.map(self._fetch, new), strict=True)
                by_id = {node["id"]: node for node in dialled.values() if "id" in node} | by_id
                for node_id in left.keys() - by_id.keys():
                    by_id[node_id] = _without_reply(node_id, left[node_id], dialled.get(left[node_id]))
        clusters = {node["cluster_id"]: address for address, node in dialled.items() if node.get("cluster_id")}
        if len(clusters) > 1:
            raise WrongCluster(
                "; ".join(f"{address} belongs to cluster {found}" for found, address in clusters.items())
            )
        commit = max((node.get("commit_index", 0) for node in by_id.values()), default=0)
        for node in by_id.values():
            if "error" not in node:
                node["lag"] = max(0, commit - node["applied_index"])
        unknown = [dialled[address] for address in sorted(dialled.keys() - self._addresses.values())]
        return [by_id[node_id] for node_id in sorted(by_id)] + [node for node in unknown if "error" in node]

    def _members(self, by_id: dict[int, Node]) -> dict[int, str]:
        """Note the members that these nodes name, and return the addresses of all. The newest list decides."""
        replying = [node for node in by_id.values() if "error" not in node]
        for node in sorted(replying, key=lambda node: node["applied_index"]):
            self._addresses |= {int(node_id): member["address"] for node_id, member in node["members"].items()}
        for node_id in {node_id for node in replying for node_id in node["removed"]}:
            self._addresses.pop(node_id, None)
        return self._addresses

    def _fetch_through(self, dialled: list[Node], node_id: int) -> Node | None:
        """Return the status of a member, if a node that is connected to it passes the request on."""
        for node in dialled:
            if node.get("members", {}).get(str(node_id), {}).get("connected"):
                with suppress(OctopiiError):
                    status = self._clients[node["address"]].node_status(node_id=node_id)
                    return {"address": self._addresses[node_id], **status}
                break
        return None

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


def _without_reply(node_id: int, address: str, found: Node | None) -> Node:
    """Return the record of a member that has not replied. `found` is that of its address."""
    if found is not None and "error" in found:
        return {**found, "id": node_id}
    error = "it has no address" if found is None else f"node {found['id']} runs at this address"
    return {"id": node_id, "address": address, "error": error}
