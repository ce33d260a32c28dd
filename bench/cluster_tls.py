"""What TLS costs: the calls of `cluster_clients`, with and without TLS between all nodes and clients."""

import datetime
from collections.abc import Iterator
from pathlib import Path

from bench import measure, octopii_cluster
from bench.cluster_clients import IN_FLIGHT, octopii_rate
from bench.measure import Effort, Row
from octopii.net.certificates import create_authority, issue_certificate
from octopii.wire.access import ClientRole

_FULL = 20_000


def rows(effort: Effort) -> Iterator[Row]:
    """One row."""
    with measure.scratch_directory() as directory:
        _write_certificates(Path(directory))
        with octopii_cluster.running() as plain, octopii_cluster.running(certificates=directory) as secure:
            count = effort.count(_FULL)
            contestants = {
                "with TLS": octopii_rate(secure, count, directory),
                "without TLS": octopii_rate(plain, count),
            }
            figures = measure.take_turns(contestants, rounds=2 * effort.rounds - 1)  # the difference is small
    yield Row(
        title=f"TLS, clients in other processes, {IN_FLIGHT} in flight",
        unit="calls/s",
        figures=figures,
    )


def _write_certificates(directory: Path) -> None:
    now = datetime.datetime.now(datetime.UTC)
    authority, signer = create_authority(name="bench", now=now)
    (directory / "ca.pem").write_bytes(authority)
    for name, role in {"node-1": None, "node-2": None, "node-3": None, "client": ClientRole.WRITE}.items():
        certificate, key = issue_certificate(name, authority=authority, authority_key=signer, now=now, role=role)
        (directory / f"{name}.pem").write_bytes(certificate)
        (directory / f"{name}.key").touch(0o600)
        (directory / f"{name}.key").write_bytes(key)
