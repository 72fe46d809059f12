"""An in-memory S3 server with the timing of a cloud bucket.

Usage: memory_bucket PORT GET_MS PUT_MS MB_PER_SECOND [SLOW_SHARE SLOW_PUT_MS]

Each request waits for its first byte and is then limited per connection. The server checks no
signatures or checksums, so that it takes little CPU time from the client under test.
A random share of the uploads can take SLOW_PUT_MS instead of PUT_MS.
`GET /counters` returns the number of requests and of bytes sent.
"""

import collections
import json
import random
import re
import sys
import threading
import time
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from xml.sax.saxutils import escape

# A response is paced in pieces of this size.
STEP = 512 << 10
ETAG = '"x"'
# S3 returns the checksum of an upload.
CHECKSUM = "x-amz-checksum-crc64nvme"


def wait_until(moment: float) -> None:
    if (left := moment - time.monotonic()) > 0:
        time.sleep(left)


class Bucket(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(
        self,
        port: int,
        get_ms: float,
        put_ms: float,
        mb_per_second: float,
        slow_share: float = 0,
        slow_put_ms: float = 0,
    ) -> None:
        super().__init__(("127.0.0.1", port), Request)
        self.get_seconds = get_ms / 1e3
        self._put_ms, self._slow_share, self._slow_put_ms = put_ms, slow_share, slow_put_ms
        self.bytes_per_second = mb_per_second * 1e6
        self.objects: dict[str, bytes] = {}
        self.counters: collections.Counter[str] = collections.Counter()
        self.counting = threading.Lock()

    def put_seconds(self) -> float:
        return (self._slow_put_ms if random.random() < self._slow_share else self._put_ms) / 1e3

    def count(self, name: str, amount: int) -> None:
        with self.counting:
            self.counters[name] += amount

    def handle_error(self, request: object, client_address: object) -> None:
        # A client closes its connection to cancel a read-ahead.
        if not isinstance(error := sys.exc_info()[1], ConnectionError):
            print(f"a request failed: {error!r}", file=sys.stderr)


class Request(BaseHTTPRequestHandler):
    server: Bucket
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, format: str, *args: object) -> None:
        pass

    def reply(self, status: int, body: bytes | memoryview = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "HEAD":
            return
        start = time.monotonic()
        for at in range(0, len(body), STEP):
            part = body[at : at + STEP]
            wait_until(start + (at + len(part)) / self.server.bytes_per_second)
            self.wfile.write(part)
            self.server.count("bytes_out", len(part))

    def reject(self, status: int, code: str) -> None:
        self.reply(status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode())

    def serve(self) -> None:
        start, server = time.monotonic(), self.server
        body = self.rfile.read(int(self.headers.get("content-length") or 0))
        url = urllib.parse.urlsplit(self.path)
        path = urllib.parse.unquote(url.path).lstrip("/")
        bucket, _, key = path.partition("/")
        if path == "counters":
            with server.counting:
                counters = json.dumps(server.counters)
            self.reply(200, counters.encode())
            return
        server.count(self.command, 1)
        latency = server.put_seconds() if self.command == "PUT" else server.get_seconds
        wait_until(start + latency + len(body) / server.bytes_per_second)
        if self.command == "POST":
            self.delete_objects(bucket, body)
        elif not key:
            self.list_objects(bucket, dict(urllib.parse.parse_qsl(url.query)))
        elif self.command == "PUT":
            self.put_object(path, body)
        elif self.command == "DELETE":
            server.objects.pop(path, None)
            self.reply(204)
        else:
            self.get_object(path)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def delete_objects(self, bucket: str, body: bytes) -> None:
        keys = re.findall(r"<Key>([^<]*)</Key>", body.decode())
        for key in keys:
            self.server.objects.pop(f"{bucket}/{key}", None)
        rows = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        self.reply(200, f"<DeleteResult>{rows}</DeleteResult>".encode())

    def list_objects(self, bucket: str, query: dict[str, str]) -> None:
        prefix, after = (f"{bucket}/{query.get(name, '')}" for name in ("prefix", "start-after"))
        rows = "".join(
            f"<Contents><Key>{escape(path.partition('/')[2])}</Key><Size>{len(data)}</Size>"
            f"<ETag>{ETAG}</ETag><LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
            for path, data in sorted(self.server.objects.copy().items())
            if path.startswith(prefix) and path > after
        )
        listing = f"<ListBucketResult><IsTruncated>false</IsTruncated>{rows}</ListBucketResult>"
        self.reply(200, listing.encode() if self.command == "GET" else b"")

    def put_object(self, path: str, body: bytes) -> None:
        if self.headers.get("if-none-match") == "*" and path in self.server.objects:
            self.reject(412, "PreconditionFailed")
        else:
            self.server.objects[path] = body
            checksum = {CHECKSUM: self.headers[CHECKSUM]} if CHECKSUM in self.headers else {}
            self.reply(200, b"", ETag=ETAG, **checksum)

    def get_object(self, path: str) -> None:
        if (data := self.server.objects.get(path)) is None:
            self.reject(404, "NoSuchKey")
            return
        headers = {"ETag": ETAG, "Last_Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        if not (asked := re.match(r"bytes=(\d*)-(\d*)$", self.headers.get("range") or "")):
            self.reply(200, memoryview(data), **headers)
            return
        first = int(asked[1]) if asked[1] else max(0, len(data) - int(asked[2]))
        last = min(int(asked[2]) if asked[1] and asked[2] else len(data), len(data) - 1)
        if first >= len(data):
            self.reject(416, "InvalidRange")
            return
        headers["Content_Range"] = f"bytes {first}-{last}/{len(data)}"
        self.reply(206, memoryview(data)[first : last + 1], **headers)


if __name__ == "__main__":
    Bucket(int(sys.argv[1]), *map(float, sys.argv[2:])).serve_forever()
