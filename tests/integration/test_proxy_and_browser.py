"""Pages in Chromium that watch and write keys, directly and through nginx."""

import contextlib
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from octopii import BlockingNode, Config
from octopii.http import HttpServer
from octopii.testing.cluster import FAST_SETTINGS
from tests.http.event_streams import forget_history
from tests.http.requests import TIMEOUT_SECONDS, request
from tests.integration.software import require
from tests.manual.documents import BLOCKS
from tests.node.certificates import Certificates
from tests.node.cluster import free_addresses
from tests.support.waiting import wait_until

sync_api = pytest.importorskip("playwright.sync_api", reason="playwright is missing: run make integration")

pytestmark = pytest.mark.integration

RECIPES = {
    "plain": "",
    "host": "proxy_set_header Host $host;",
    "host-1.1": "proxy_set_header Host $host; proxy_http_version 1.1; proxy_set_header Connection '';",
    "with-port": "proxy_set_header Host $http_host;",
    "forwarded": "proxy_set_header Host $http_host; proxy_http_version 1.1; proxy_set_header X-Real-IP $remote_addr;",
}
"""What people write after `proxy_pass`, by the path below which nginx does so."""

PERMIT_ALL_SITES = """
add_header Access-Control-Allow-Origin * always;
if ($request_method = OPTIONS) {
    add_header Access-Control-Allow-Origin *; add_header Access-Control-Allow-Methods *; return 204;
}"""
"""Without this, the browser would not even send a write of another site."""

PUT = "url => fetch(url, {method: 'PUT', body: location.origin}).then(async got => [got.status, await got.text()])"

FIRST_EVENT = """url => new Promise(resolve => {
    const source = new EventSource(url);
    source.addEventListener("put", event => { source.close(); resolve(JSON.parse(event.data).value); });
    source.onerror = () => resolve("failed");
    setTimeout(() => resolve("buffered"), 14000);
})"""

RECORD = """url => {
    const record = {source: new EventSource(url), events: []};
    for (const type of ["put", "delete", "problem", "error"])
        record.source.addEventListener(type, event => record.events.push(JSON.parse(event.data ?? "{}").value ?? type));
    (window.records ??= []).push(record);
}"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """A headless Chromium, for which all names below `.test` lead to this host."""
    arguments = ["--no-sandbox", "--no-proxy-server", "--host-resolver-rules=MAP *.test 127.0.0.1"]
    with sync_api.sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=require("chromium"), args=arguments)
        yield started
        started.close()


@contextlib.contextmanager
def nginx(directory: Path, locations: str) -> Iterator[tuple[int, int]]:
    """Run nginx with an empty page at /page; yields its ports without and with TLS."""
    plain, secure = free_addresses(2)
    certificate, key = Certificates(directory / "certificates").issue("node-1")
    paths = "".join(f"{kind}_temp_path {directory};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid {directory}/nginx.pid; events {{}}
        http {{
            access_log off; {paths}
            server {{
                listen {plain}; listen {secure} ssl; ssl_certificate {certificate}; ssl_certificate_key {key};
                location = /page {{ default_type text/html; return 200 "<title>page</title>"; }}
                {locations}
            }}
        }}""")
    log = directory / "nginx.log"
    with subprocess.Popen([require("nginx"), "-e", log, "-c", directory / "nginx.conf"]) as process:
        try:
            is_listening = (directory / "nginx.pid").exists
            wait_until(
                lambda: is_listening() or process.poll() is not None,
                "nginx listens",
                TIMEOUT_SECONDS,
                detail=log.read_text,
            )
            assert is_listening(), log.read_text()
            yield int(plain.rpartition(":")[2]), int(secure.rpartition(":")[2])
        finally:
            process.kill()


def new_node(directory: Path, address: str = "127.0.0.1:0") -> BlockingNode:
    """Return a single node that is not started yet."""
    return BlockingNode(Config(data_dir=directory / "data", bind_addr=address, is_initial_leader=True, **FAST_SETTINGS))


def block_with(words: str) -> str:
    """Return a block of docs/http.md."""
    return next(block.text for block in BLOCKS if block.page == "docs/http.md" and words in block.text)


def test_behind_nginx_only_the_own_site_writes_and_watches_are_not_buffered(browser: Any, tmp_path: Path) -> None:
    """With each recipe, with and without TLS. Where the node cannot tell the sites apart, it says what is missing."""
    with new_node(tmp_path) as node, HttpServer(node) as server:
        locations = "".join(
            f"location /{name}/ {{ proxy_pass {server.url}; {recipe} {PERMIT_ALL_SITES} }}"
            for name, recipe in RECIPES.items()
        )
        with nginx(tmp_path, locations) as (plain, secure):
            own, other = (browser.new_page(ignore_https_errors=True) for _ in range(2))
            for site in (f"https://shop.test:{secure}", f"http://localhost:{plain}", f"http://shop.test:{plain}"):
                own.goto(f"{site}/page")
                other.goto(re.sub(r"shop\.test|localhost", "other.test", f"{site}/page"))
                for name in RECIPES:
                    status, text = own.evaluate(PUT, f"/{name}/v1/kv/{name}")
                    if (name, site) == ("plain", f"http://shop.test:{plain}"):
                        assert (status, "proxy_set_header Host $host" in text) == (403, True)
                        continue
                    assert status == 200, (site, name, text)
                    assert other.evaluate(PUT, f"{site}/{name}/v1/kv/{name}")[0] == 403, (site, name)
                    assert own.evaluate(FIRST_EVENT, f"/{name}/v1/watch/{name}") == site, name

        other.goto(f"http://other.test:{urlsplit(server.url).port}/livez")  # a name that now leads to the node
        as_proxy = "fetch('/v1/kv/host', {headers: {'X-Forwarded-For': '127.0.0.1', Connection: 'close'}})"
        assert other.evaluate(f"{as_proxy}.then(got => got.status)") == 403


@pytest.mark.parametrize("is_proxied", [False, True])
def test_a_page_follows_keys_through_restarts_and_gaps(browser: Any, tmp_path: Path, is_proxied: bool) -> None:
    """The script and the nginx settings of docs/http.md, and pages that know nothing of `reset`."""
    address, web = free_addresses(2)
    page = browser.new_page()
    page.set_default_timeout(TIMEOUT_SECONDS * 1000)

    def server_of(node: BlockingNode) -> HttpServer:
        return HttpServer(node, port=int(web.rpartition(":")[2]))

    def wait_for_all(event: str) -> None:
        page.wait_for_function(f"records.every(record => record.events.includes('{event}'))")
        page.evaluate("records.forEach(record => record.events = [])")

    def wait_for_settings(expected: str) -> None:
        page.wait_for_function(f"[...settings].join(' ') == '{expected}'")

    with nginx(tmp_path, block_with("proxy_pass").replace("127.0.0.1:8001", web)) as (plain, _):
        node = new_node(tmp_path, address)
        with server_of(node), node:
            first = node.kv.put("config/a", "1")
            page.goto(f"http://shop.test:{plain}/page" if is_proxied else f"http://{web}/livez")
            page.add_script_tag(content=block_with("new EventSource"))
            for path in ("config/a", "config/?prefix=true"):
                page.evaluate(RECORD, f"/v1/watch/{path}")
            wait_for_all("1")
            forget_history(node)
            assert request(f"http://{web}", f"/v1/watch/config/?prefix=true&after={first}").status == 409
            page.wait_for_timeout(3000)  # a page cannot see the newer ids arrive
        wait_for_all("error")
        wait_for_all("error")  # an attempt while nothing listens

        node = new_node(tmp_path, address)
        with server_of(node) as server:
            wait_for_all("problem")
            with node:
                node.kv.put("config/a", "2")
                wait_for_all("2")
                wait_for_settings("config/a,2")
                server.close()
                node.kv.delete("config/a")
                node.kv.put("config/b", "3")
                forget_history(node)
                with server_of(node):
                    wait_for_settings("config/b,3")
                    page.wait_for_function("records.every(record => record.source.readyState == EventSource.CLOSED)")
    page.close()
