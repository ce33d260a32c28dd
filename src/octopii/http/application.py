"""The paths of one node.

    /                 the status page, for people
    /livez            200 while the process works; 503 if it has to be restarted
    /readyz           200 if the node can serve calls; 503 and what is missing
    /metrics          metrics for Prometheus
    /v1/status        the status of the node as JSON, like `octopii status --json`
    /v1/jobs/status   the queues and schedules as JSON, like `octopii job status --json`

The probes also answer OPTIONS, which HAProxy sends. Its default is `OPTIONS /`, so that stands for `/readyz`.

These paths need no client certificate, because load balancers have none. They show no data of the state machine, and
only clients that may read data get the texts of its exceptions. The paths for calls are in `calls.py`, those for keys
in `keys.py`, those for watches in `watches.py`, and those behind the views of the status page in `views.py`.
"""

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4
from starlette.applications import Starlette

from octopii import BlockingNode, OctopiiNode, ShuttingDown
from octopii.base.advice import hidden_text_advice
from octopii.http.admission import Admission
from octopii.http.asgi import AnyPathMount, asgi_application
from octopii.http.calls import CallEndpoints, Role
from octopii.http.job_reader import JobReader
from octopii.http.keys import KeyEndpoint
from octopii.http.messages import Request, Response, json_response
from octopii.http.metrics import MetricsWriter
from octopii.http.openapi import openapi_endpoint
from octopii.http.problems import Problem, problem_from_error
from octopii.http.routes import SAFE_METHODS, Route, Router
from octopii.http.status_page import status_page
from octopii.http.status_reader import TIMEOUT_SECONDS, StatusReader
from octopii.http.views import ViewEndpoints
from octopii.http.watches import WatchEndpoint
from octopii.node.node import method_counts

Limits: TypeAlias = dict[str, dict[str, int]]
"""What is "used" of each limit, and its "max", as in the status."""

NEARLY_FULL_PART = 0.8
"""The part of a limit above which the status has a warning, as for the limits of the node itself."""


def app(node: OctopiiNode | BlockingNode, *, calls: bool = False) -> Starlette:
    """Return an application to mount in another one, for example `fastapi_app.mount("/octopii", app(node))`.

    The node may be started later. Whoever can reach the application can see the status of the node. With `calls`, they
    can also call the state machine, so protect it with a middleware or a proxy.

    The mounts of Starlette and FastAPI answer 404 for a key with a line break. `mount` passes such keys on.

    Your server limits connections, headers and the time for a request. Octopii still ends a large response or a watch
    whose client has read nothing for 20 s. `mount` says what your server needs to stop while watches are open.
    """

    def check_access(_request: Request, _role: Role) -> None:
        if not calls:
            raise Problem(403, "calls are off: pass calls=True to octopii.http.mount or octopii.http.app")

    return asgi_application(create_router(node, check_access, Admission()))


def mount(program: Starlette, path: str, node: OctopiiNode | BlockingNode, *, calls: bool = False) -> None:
    """Serve `app(node, calls=calls)` below `path` of a FastAPI or Starlette application.

    Call it on your outermost application, with the whole path. Below a sub-application, or with `program.mount`,
    Starlette's router answers 404 for keys that contain a line break. The `dependencies` of FastAPI do not apply to a
    mount. For any other ASGI program, use `app`.

    Watches end when the process gets SIGTERM or SIGINT, because uvicorn would otherwise wait for them for ever. If
    uvicorn runs on another thread or stops without a signal, as after `--limit-max-requests`, set
    `--timeout-graceful-shutdown`. With Hypercorn's workers, set `--graceful-timeout`.
    """
    program.routes.append(AnyPathMount(path, app(node, calls=calls)))


def create_router(
    node: OctopiiNode | BlockingNode,
    check_access: Callable[[Request, Role], None],
    admission: Admission,
    server_limits: Callable[[], Limits] = dict,
    check_view_access: Callable[[Request, Role], None] | None = None,
) -> Router:
    """Return the routes. `check_access(request, role)` raises `Problem` for clients that may not make a call.

    `check_view_access` takes its place for the views of the status page.
    """
    asyncio_node = node.for_asyncio() if isinstance(node, BlockingNode) else node
    watches = WatchEndpoint(asyncio_node, check_access, admission)
    endpoints = NodeEndpoints(node, check_access, lambda: {"http_watches": watches.usage} | server_limits())
    calls = CallEndpoints(asyncio_node, check_access, admission)
    keys = KeyEndpoint(asyncio_node, check_access, admission)
    return Router(
        [
            Route("/", endpoints.root, SAFE_METHODS),
            Route("/livez", endpoints.livez, SAFE_METHODS),
            Route("/readyz", endpoints.readyz, SAFE_METHODS),
            Route("/metrics", endpoints.metrics),
            Route("/v1/status", endpoints.status),
            Route("/v1/jobs/status", endpoints.jobs),
            Route("/v1/openapi.json", openapi_endpoint(calls.methods, check_access)),
            Route("/v1/call/{name:path}", calls.call, ("POST",)),
            Route("/v1/query/{name:path}", calls.query, ("POST",)),
            Route("/v1/kv/{key:path}", keys.key, ("GET", "HEAD", "PUT", "DELETE"), has_etags=True),
            Route("/v1/watch/{key:path}", watches.watch),
            *ViewEndpoints(asyncio_node, check_view_access or check_access, admission).routes(),
        ]
    )


class NodeEndpoints:
    """What the application says about the node itself."""

    def __init__(
        self,
        node: OctopiiNode | BlockingNode,
        check_access: Callable[[Request, Role], None],
        http_limits: Callable[[], Limits],
    ) -> None:
        self._node = node
        self._check_access = check_access
        self._http_limits = http_limits
        self._reader = StatusReader(node)
        self._reader_without_data = StatusReader(node, shows_data=False)
        self._jobs = JobReader(node.for_asyncio() if isinstance(node, BlockingNode) else node)
        self._metrics = MetricsWriter()

    async def root(self, request: Request) -> Response:
        """Return the status page, or tell a load balancer whether the node can serve calls."""
        return await (self.readyz(request) if request.method == "OPTIONS" else status_page(request))

    async def livez(self, request: Request) -> Response:
        """Tell whether the process should go on. A node that waits for its cluster should: a restart does not help."""
        if (failure := self._node.failure) is not None:
            reason = failure if self._may_read(request) else hidden_text_advice(type(failure).__name__)
            raise Problem(503, f"node {self._node.id} has stopped: {reason}")
        try:
            await self._reader.read()
        except (ShuttingDown, TimeoutError):
            if self._reader.is_hanging:
                raise Problem(503, f"node {self._node.id} does not respond") from None
        return json_response({"live": True})

    async def readyz(self, request: Request) -> Response:
        """Tell whether the node can serve calls."""
        missing = missing_to_serve(await self.read_status(request))
        if missing:
            raise Problem(503, f"node {self._node.id} is not ready: {'; '.join(missing)}", missing=missing)
        return json_response({"ready": True})

    async def status(self, request: Request) -> Response:
        """Return the status."""
        return json_response(self._with_http_limits(await self.read_status(request)))

    async def jobs(self, request: Request) -> Response:
        """Return the queues and schedules."""
        report = await self._jobs.read(await self.read_status(request))
        if report is None:
            raise Problem(503, f"node {self._node.id} does not answer queries at the moment; see its status")
        return json_response(report)

    async def metrics(self, _request: Request) -> Response:
        """Return the metrics. A node that does not run has none, but its process does."""
        try:
            status = self._with_http_limits(await self._reader.read())
            methods = method_counts(self._node)
        except (ShuttingDown, TimeoutError):
            status = None
            methods = []
        jobs = None if status is None else await self._jobs.read(status)
        return Response(self._metrics.write(status, jobs, methods), (("content-type", CONTENT_TYPE_PLAIN_0_0_4),))

    def _with_http_limits(self, status: dict[str, Any]) -> dict[str, Any]:
        """Add the limits of this application, of which the node knows nothing, and their warnings."""
        limits = self._http_limits()
        warnings = {
            f"limit-{name}": f"the HTTP server of node {self._node.id} is nearly full: {limit['used']:,} of "
            f"{limit['max']:,} {name.removeprefix('http_')} are in use; spread the clients over more nodes"
            for name, limit in limits.items()
            if limit["used"] > NEARLY_FULL_PART * limit["max"]
        }
        return status | {"limits": status["limits"] | limits, "warnings": status["warnings"] | warnings}

    def _may_read(self, request: Request) -> bool:
        try:
            self._check_access(request, "read")
        except Exception:  # noqa: BLE001  (a probe must not fail with the user's `role_of_client`)
            return False
        return True

    async def read_status(self, request: Request) -> dict[str, Any]:
        """Return the status of the node, as far as the client may see it; raises `Problem`."""
        may_read = self._may_read(request)
        try:
            return await (self._reader if may_read else self._reader_without_data).read()
        except ShuttingDown as error:
            problem = problem_from_error(error)
            if (failure := self._node.failure) is not None and not may_read:
                problem.detail = f"node {self._node.id} has failed: {hidden_text_advice(type(failure).__name__)}"
            raise problem from None
        except TimeoutError:
            text = f"node {self._node.id} did not report its status within {TIMEOUT_SECONDS:g} s"
            raise Problem(503, f"{text}; its host may be overloaded") from None


def missing_to_serve(status: Mapping[str, Any]) -> list[str]:
    """Return why a node cannot serve calls at the moment, according to its status; empty if it can."""
    return list(status["not_ready"])
