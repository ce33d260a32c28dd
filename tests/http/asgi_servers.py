"""Serves an ASGI application with uvicorn, alone or mounted in another application."""

import contextlib
import socket
import threading
from collections.abc import Iterator

import uvicorn
from starlette.applications import Starlette

import octopii.http
from octopii import BlockingNode


@contextlib.contextmanager
def mounted(node: BlockingNode, program: Starlette | None = None) -> Iterator[str]:
    """Serve the application below /in/ of another one; yields its URL."""
    program = program or Starlette()
    octopii.http.mount(program, "/in", node, calls=True)
    with serving(program) as url:
        yield f"{url}in/"


@contextlib.contextmanager
def serving(program: Starlette) -> Iterator[str]:
    """Serve a program with uvicorn; yields its URL."""
    server = uvicorn.Server(uvicorn.Config(program, log_config=None, ws="none", lifespan="off", loop="asyncio"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
        finally:
            server.should_exit = True
            thread.join()
