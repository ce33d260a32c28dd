"""Lists what scripts and dashboards rely on in the importable Octopii: options, routes, metrics and JSON fields."""

import contextlib
import http.client
import importlib.util
import json
import re
import tempfile

from typer.main import get_command
from typer.testing import CliRunner

from octopii import BlockingNode, Config, TypedStateMachine, command, query
from octopii.cli.app import app
from octopii.machines import KvStateMachine
from octopii.walrus import Walrus

OFFLINE = [
    "wal topics log",
    "wal dump log",
    "wal tail log",
    "wal verify log",
    "wal salvage log --to salvaged",
    "certs init",
    "certs issue client-web --role write",
    "certs renew client-web",
    "certs show",
    "certs revoke client-web",
    "sim --seeds 1 --profile calm --seconds 1 --members 1",
    "snapshot export octopii-1 exported",
]
ONLINE = [
    "propose 'SET a 1'",
    "query 'GET a'",
    "kv put a 1",
    "kv get a",
    "kv range",
    "kv delete a",
    "kv import",
    "compact",
    "snapshot create",
    "snapshot save backup",
    "status",
    "member list",
    "transfer-leader 1",
    "member promote 1",
]
REQUESTS = [
    "POST /v1/call/add",
    "POST /v1/query/read",
    "POST /v1/call/unknown",
    "PUT /v1/kv/a",
    "PUT /v1/kv/a?if_revision=99",
    "GET /v1/kv/a",
    "GET /v1/kv/?prefix=true",
    "DELETE /v1/kv/a",
    "GET /v1/status",
]
FREE_KEYS = (".warnings", ".faults", ".planned", ".packages")
"""Objects whose keys depend on what has happened, or on what is installed."""


class Counter(TypedStateMachine, transactional=False):
    total: int = 0

    @command
    def add(self) -> int:
        self.total += 1
        return self.total

    @query
    def read(self) -> int:
        return self.total


def command_line(group=None, path="octopii"):
    """Yield each command, and each of its options, arguments and environment variables."""
    group = group or get_command(app)
    yield path
    for position, _ in enumerate((one for one in group.params if one.param_type_name == "argument"), 1):
        yield f"{path} <{position}>"
    for option in group.params:
        if option.param_type_name == "option":
            words = [*option.opts, *option.secondary_opts, *([f"${option.envvar}"] if option.envvar else [])]
            yield from (f"{path} {word}" for word in words)
    for name in group.list_commands(None) if hasattr(group, "list_commands") else ():
        yield from command_line(group.get_command(None, name), f"{path} {name}")


def outputs():
    """Return a line for each JSON field of the commands and requests above, and for each route and metric."""
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        with Walrus("log") as log:
            log.append_for_topic("topic", b"entry")
        with running(1, KvStateMachine()) as node:
            found = set(command_fields(ONLINE, "--cluster", node.address))
        found.update(command_fields(OFFLINE))
        if importlib.util.find_spec("octopii.http"):
            with running(2, Counter()) as node:
                found.update(http_interface(node))
    return sorted(found)


@contextlib.contextmanager
def running(node_id, state_machine):
    """Run a cluster of one node."""
    with BlockingNode(Config(node_id=node_id, bind_addr="127.0.0.1:0", is_initial_leader=True), state_machine) as node:
        node.read_index()
        yield node


def command_fields(commands, *options):
    """Run those of the commands that have `--json` in this release, and yield their fields."""
    with_json = tuple(line.removesuffix("--json") for line in command_line() if line.endswith("--json"))
    for words in commands:
        if f"octopii {words} ".startswith(with_json):
            result = CliRunner().invoke(app, " ".join([words, "--json", *options]), catch_exceptions=False)
            assert result.exit_code == 0, f"{words}: {result.output}"
            for line in result.stdout.splitlines():
                yield from fields(json.loads(line), f"octopii {words}: ")


def http_interface(node):
    """Yield the routes and their parameters, the fields and status codes of the responses, and the metrics."""
    import octopii.http

    for route in octopii.http.app(node).routes:
        yield from (f"route {method} {route.path}" for method in route.methods)
    with octopii.http.HttpServer(node) as server:
        for request in REQUESTS:
            status, body = fetch(server, request)
            yield f"{request}: {status}"
            yield from fields(json.loads(body), f"{request}: ")
        for path, methods in json.loads(fetch(server, "GET /v1/openapi.json")[1])["paths"].items():
            shared = methods.pop("parameters", [])
            for method, operation in methods.items():
                for parameter in [*shared, *operation.get("parameters", ())]:
                    yield f"parameter {method.upper()} {path} {parameter['name']}"
        for metric in re.findall(r"^# TYPE (octopii.*)", fetch(server, "GET /metrics")[1], re.MULTILINE):
            yield f"metric {metric}"


def fetch(server, request):
    """Return status and body of the response."""
    method, path = request.split()
    with contextlib.closing(http.client.HTTPConnection(server.url.split("/")[2])) as connection:
        connection.request(
            method, path, "{}" if method in ("POST", "PUT") else None, {"Content-Type": "application/json"}
        )
        response = connection.getresponse()
        return response.status, response.read().decode()


def fields(value, path):
    """Yield the path of each field in a JSON value."""
    if isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}[]")
    elif isinstance(value, dict) and not path.endswith(FREE_KEYS):
        for key, item in value.items():
            yield f"{path}.{key}"
            yield from fields(item, f"{path}.{key}")
