"""An S3 server in this process, with as much of the protocol as an archive needs, and with faults on request."""

import contextlib
import os
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

URL = "s3://bucket/shop"


class FaultyS3(ThreadingHTTPServer):
    """`fault(method, key)` may return a status to reply with, "break" to send half of the reply, or "drop" for none."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects, self.parts, self.requests = {}, {}, []
        self.fault = lambda method, key: None
        self.upload_seconds, self.max_reply_bytes = 0.0, None
        self.needs_checksum = False  # as a bucket with Amazon's Object Lock does

    def handle_error(self, *_):
        """A client that has given up is no error."""

    def add_directory(self, archive):
        files = (each for each in archive.rglob("*") if each.is_file())
        self.objects |= {f"shop/{each.relative_to(archive)}": each.read_bytes() for each in files}

    def list(self, prefix):
        paths = {re.match("[^/]*/?", key.removeprefix(prefix))[0] for key in self.objects if key.startswith(prefix)}
        facts = "<Size>1</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified>"
        rows = (
            f"<CommonPrefixes><Prefix>{prefix}{each}</Prefix></CommonPrefixes>"
            if each.endswith("/")
            else f"<Contents><Key>{prefix}{each}</Key>{facts}</Contents>"
            for each in sorted(paths, key=lambda each: (each.endswith("/"), each))
        )
        return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode()


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        url, server = urlsplit(self.path), self.server
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        key = unquote(url.path).removeprefix("/bucket").removeprefix("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        start = int(re.sub(r"\D", "", self.headers.get("Range", "0")))
        server.requests.append((self.command, key, start))
        fault, status, headers, reply = server.fault(self.command, key), 200, {}, b""
        if server.needs_checksum and self.command == "PUT" and "x-amz-checksum-sha256" not in self.headers:
            fault = 400
        if fault == "drop":
            return
        if isinstance(fault, int):
            status, reply = fault, f"<Error><Code>Status{fault}</Code><Message>no\x1b[2J</Message></Error>".encode()
        elif "list-type" in query:
            reply = server.list(query["prefix"])
        elif self.command == "GET":
            reply, size = server.objects[key][start:], len(server.objects[key])
            if start:
                status, headers = 206, {"Content-Range": f"bytes {start}-{size - 1}/{size}"}
        elif self.command == "PUT":
            time.sleep(server.upload_seconds)  # for the client, that is the same as bytes that are still on their way
            if "partNumber" in query:
                server.parts[int(query["partNumber"])] = body
            else:
                server.objects[key] = body
        elif self.command == "POST":
            reply = b'<Result><UploadId>1</UploadId><ETag>"1"</ETag></Result>'
            if "uploadId" in query:
                server.objects[key] = b"".join(part for _, part in sorted(server.parts.items()))
        self.send_response(status)
        headers |= {"ETag": '"1"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT", "Content-Length": len(reply)}
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(reply[: len(reply) // 2] if fault == "break" else reply[: server.max_reply_bytes])

    do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815


@contextlib.contextmanager
def faulty_s3(monkeypatch):
    """Run the server, and give this process its address and keys, so that obstore asks nobody else."""
    with FaultyS3() as server:
        for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
