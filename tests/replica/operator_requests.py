"""What an operator asks of a simulated node: its status, or a pause."""

import json
from typing import Any

from octopii.wire import requests
from octopii.wire.requests import PauseRequest
from tests.replica.clusters import Cluster, Node


def set_pause(cluster, is_paused, **options):
    asked = cluster.client().request(PauseRequest(request_id=0, is_paused=is_paused, **options), timeout=10.0)
    cluster.wait(asked)
    return asked.error or asked.result


def status_of(cluster: Cluster, node: Node) -> dict[str, Any]:
    """Return the status of a node."""
    reply = cluster.reply(node, requests.StatusRequest(1))
    assert isinstance(reply, requests.StatusReply)
    status: dict[str, Any] = json.loads(reply.body)
    assert isinstance(status, dict)
    return status
