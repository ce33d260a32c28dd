"""Nodes with TLS, and the contexts of their HTTP clients."""

import contextlib
import ssl

from octopii.testing.cluster import LocalCluster


@contextlib.contextmanager
def secure_node(certificates, state_machine=None):
    """Run a single node with TLS, whose data is beside the certificates."""
    directory = certificates.directory.parent / "secure"
    with LocalCluster(state_machine, directory=directory, nodes=1, **certificates.node(1)) as cluster:
        yield cluster.nodes[1]


def client_context(certificates, name="", role=None):
    """Return a context that trusts the node. With a name, it has a certificate."""
    context = ssl.create_default_context(cafile=certificates.ca)
    context.check_hostname = False
    if name:
        context.load_cert_chain(*certificates.issue(name, role=role))
    return context
