"""SeaweedFS as an S3 server on loopback."""

import contextlib
import json
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.integration.software import require
from tests.node.cluster import free_addresses
from tests.support.waiting import wait_long

BUCKET = "backups"
KEY, SECRET = "octopii", "only-for-this-test"


@contextlib.contextmanager
def s3_server(directory: Path) -> Iterator[tuple[subprocess.Popen[bytes], dict[str, str]]]:
    """Run a server with one bucket. Yields its process, and the environment that leads to it and nowhere else."""
    weed, names = require("weed"), ("master", "volume", "filer", "s3")
    addresses = iter(free_addresses(2 * len(names)))
    ports = {f"{name}.{kind}": next(addresses).rpartition(":")[2] for name in names for kind in ("port", "port.grpc")}
    identity = {"name": "nodes", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = [
        *(weed, "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
        *("-master.peers=none", "-master.volumeSizeLimitMB=64", "-volume.max=100", "-volume.preStopSeconds=0"),
        *("-s3", f"-s3.config={directory}/s3.json", "-s3.port.iceberg=0"),
        *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    environment = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{ports['s3.port']}",
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_REGION": "us-east-1",
    }
    clean = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    with (directory / "weed.log").open("wb") as log:
        process = subprocess.Popen(
            command, stdout=log, stderr=log, cwd=directory, env=clean | {"TMPDIR": str(directory)}
        )
    try:
        read_log = (directory / "weed.log").read_text
        wait_long(lambda: process.poll() is not None or _accepts(int(ports["s3.port"])), pause=0.1, detail=read_log)
        assert process.poll() is None, read_log()
        signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{KEY}:{SECRET}"]
        empty = "x-amz-content-sha256: UNSIGNED-PAYLOAD"
        url = f"{environment['AWS_ENDPOINT_URL']}/{BUCKET}"
        options = ["--silent", "--fail-with-body", "--noproxy", "*", "--retry", "5", "--retry-all-errors", "-H", empty]
        for request in ([url], ["--data-binary", "x" * 2000, f"{url}/first"]):  # the first object waits for a volume
            command = [require("curl"), *options, *signed, "-X", "PUT", *request]
            subprocess.run(command, check=True, timeout=90)
        yield process, environment
    finally:
        process.kill()
        process.wait()
        for name in names:
            Path("/tmp", f"seaweedfs-{name}-grpc-{ports[f'{name}.port.grpc']}.sock").unlink(missing_ok=True)


def _accepts(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
        return True
    return False
