"""A node over HTTP: probes for load balancers, metrics for Prometheus, and the status for people and programs.

    octopii serve --http 127.0.0.1:8001                 beside a node that runs as a process
    HttpServer(node, port=8001)                         beside a node in a program without a web server
    octopii.http.mount(fastapi_app, "/octopii", node)   in a program that has one

The package needs `pip install 'octopii[http]'`. It calls a node only as a client would.

admission        calls wait for a slot, and large bodies for room
application      the paths, and what each says about the node
asgi             carries requests of another server, for an application that is mounted
calls            calls of a typed state machine with JSON
conditions       honours or refuses the headers that change the meaning of a write
connection       carries requests of `HttpServer`
job_reader       asks the node for its queues and schedules
keys             the keys of the built-in store
messages         requests and responses, whoever carries them
metrics          metrics for Prometheus
openapi          the description of calls, keys and watches
origins          refuses pages of other sites
parser           bytes to requests, within limits
problems         errors as `application/problem+json`
results          keeps results and large responses within a limited amount of memory
routes           finds the endpoint of a request
server           `HttpServer`: a thread with its own event loop, so that clients do not slow down the node
status_page      the page for people, from the files in `page/`
status_reader    asks the node for its status, however many clients ask
stop_signals     tells the watches of a mounted application that their server stops
view_messages    what the routes of `views` take and return
views            jobs, workers, locks and keys as JSON, and the actions of the status page
watches          changes of keys as server-sent events
"""

try:
    import httptools as _httptools  # noqa: F401
    import prometheus_client as _prometheus_client  # noqa: F401
    import starlette as _starlette  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"octopii.http needs {error.name}, which is not installed; run: pip install 'octopii[http]'", name=error.name
    ) from None

from octopii.http.application import app, mount
from octopii.http.server import HttpServer

__all__ = ["HttpServer", "app", "mount"]
