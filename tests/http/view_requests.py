"""Requests to the routes behind the views of the status page."""

import json
from urllib.parse import urlencode

from tests.http.requests import request

JSON = {"Content-Type": "application/json"}


def get(url, path, **parameters):
    """Return the response to a read."""
    return request(url, f"v1/{path}?{urlencode(parameters)}")


def post(url, path, **body):
    """Return the response to an action."""
    return request(url, f"v1/{path}", method="POST", body=json.dumps(body).encode(), headers=JSON)
