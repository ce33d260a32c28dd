"""The text of an exception may have users' data, so clients that may read no data get only its class."""

import ssl
from types import SimpleNamespace

import pytest
from starlette.applications import Starlette

import octopii.http
from octopii import CommandError, OctopiiError, StateMachine
from octopii.http import HttpServer
from octopii.replica.apply import failures, snapshots
from octopii.wire.access import ClientRole
from tests.http.asgi_servers import serving
from tests.http.requests import request
from tests.http.secure_nodes import client_context, secure_node
from tests.node.certificates import Certificates
from tests.support.waiting import wait_until

SECRET = "ada@example.com"
PATHS = ("livez", "readyz", "metrics", "v1/status", "v1/jobs/status", "v1/kv/a?timeout=1", "v1/keys?timeout=1")


class Mailer(StateMachine):
    """Fails with a customer's address, at the place that the last command has named."""

    place = b""

    def apply(self, command):
        self.place = command
        self.fail_in(b"apply", MemoryError)
        return b""

    def fail_in(self, place, kind):
        if self.place == place:
            raise kind(SECRET)

    def snapshot(self):
        self.fail_in(b"snapshot", KeyError)
        return self.chunks()

    def chunks(self):
        yield b"state"
        self.fail_in(b"chunks", KeyError)

    def verify_snapshot(self, data):
        self.fail_in(b"verify", KeyError)
        self.fail_in(b"read", OSError)
        self.fail_in(b"thread", SystemExit)

    def restore(self, data):
        pass


def halt(node):
    """Halt the node, and with it the cluster."""
    with pytest.raises(OctopiiError):
        node.propose(b"apply", timeout=2)
    wait_until(lambda: node.status["cluster_halted"])


def paths_with(text, url, paths=PATHS, **options):
    """Return the paths whose response contains a text."""
    return {path for path in paths if text.encode() in request(url, path, **options).body}


@pytest.fixture
def cluster(octopii_cluster):
    """A single node without TLS."""
    return octopii_cluster(Mailer, nodes=1)


@pytest.fixture
def urls(cluster):
    """The node's application without calls, and with them."""
    program = Starlette()
    octopii.http.mount(program, "/closed", cluster.nodes[1])
    octopii.http.mount(program, "/open", cluster.nodes[1], calls=True)
    with serving(program) as url:
        yield f"{url}closed/", f"{url}open/"


def test_halt_shows_its_text_only_to_a_client_certificate(tmp_path):
    """The reader asks first, so a status that it shared with the others would show."""
    certificates, paths = Certificates(tmp_path / "certificates"), {"readyz", "v1/status"}
    with secure_node(certificates, Mailer) as node, HttpServer(node, tls=True) as server:
        halt(node)
        others = client_context(certificates), client_context(certificates, "node-2")
        reader = client_context(certificates, "client-a", ClientRole.READ)
        assert paths_with(SECRET, server.url, paths, tls=reader) == paths
        for tls in others:
            assert not paths_with(SECRET, server.url, tls=tls)
            assert paths_with("MemoryError", server.url, tls=tls) == paths


def test_halt_without_its_text_keeps_the_fields_and_the_remedy(cluster, urls, caplog):
    """The text is in the log output, as the status says."""
    halt(cluster.nodes[1])
    hidden, full = (request(url, "v1/status").json for url in urls)
    assert (hidden.keys(), hidden["warnings"].keys()) == (full.keys(), full["warnings"].keys())
    assert hidden["failure"] == "MemoryError (the node's log output has the details)"
    assert hidden["cluster_halted"] == full["cluster_halted"].replace(full["failure"], hidden["failure"])
    wait_until(lambda: SECRET in caplog.text)


def test_halt_hides_its_text_from_a_page_of_another_site(cluster):
    """Such a page can reach a loopback address under its own name, and may make no calls."""
    halt(cluster.nodes[1])
    with HttpServer(cluster.nodes[1]) as server:
        assert not paths_with(SECRET, server.url, headers={"Host": "other.example:8001"})


@pytest.mark.parametrize(
    ("place", "name"),
    [
        ("snapshot", "KeyError"),
        ("chunks", "KeyError"),
        ("verify", "KeyError"),
        ("read", "OSError"),
        ("thread", "SystemExit"),
    ],
)
def test_failed_snapshot_shows_its_text_only_with_calls(cluster, urls, place, name):
    """A snapshot runs the user's code on several threads."""
    closed, opened = urls
    cluster.nodes[1].propose(place.encode())
    with pytest.raises(OctopiiError):
        cluster.nodes[1].force_snapshot(timeout=2)
    assert paths_with(SECRET, opened) == paths_with(name, closed) == {"v1/status"}
    assert not paths_with(SECRET, closed)


def test_failed_node_shows_its_text_only_with_calls(cluster, urls):
    """Any exception can end a node."""
    closed, opened = urls
    node = cluster.nodes[1]
    node._thread.run_on_driver(lambda driver: driver.fail(KeyError(SECRET)))
    assert {"livez", "readyz", "v1/status"} <= paths_with(SECRET, opened) & paths_with("KeyError", closed)
    assert not paths_with(SECRET, closed)


@pytest.mark.parametrize("cause", ["restore", "missing", "migrated"])
def test_halts_of_other_causes_hide_their_texts(cluster, urls, monkeypatch, cause):
    """They quote an exception about a stored value or an argument."""
    monkeypatch.setattr(failures, "is_failed_check", lambda _error: True)
    error = CommandError(SECRET)
    failure = {
        "restore": lambda: snapshots._restore_failure(SimpleNamespace(index=1), error),
        "missing": lambda: failures.missing_command_failure(1, Mailer(), error),
        "migrated": lambda: failures.migrated_failure(1, error),
    }[cause]()
    cluster.nodes[1]._thread.run_on_driver(lambda driver: driver.replica.availability.halt(failure))
    assert paths_with("CommandError", urls[0]) == {"readyz", "v1/status"}
    assert not paths_with(SECRET, urls[0])


def test_probes_outlast_a_failing_role_of_client(cluster, tmp_path):
    """A probe may carry a certificate that the user's function does not know."""
    certificates = Certificates(tmp_path / "certificates")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificates.ca)
    context.load_cert_chain(*certificates.issue("node-1"))
    context.verify_mode = ssl.CERT_OPTIONAL
    with HttpServer(cluster.nodes[1], tls=lambda: context, role_of_client=lambda found: found["role"]) as server:
        assert request(server.url, "v1/status", tls=client_context(certificates, "client-a")).status == 200
