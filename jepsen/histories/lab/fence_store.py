"""The part of S3 that a fence store needs. Usage: fence_store.py PORT OUTAGE-FILE

Every request fails while the outage file exists.
"""

import hashlib
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

OBJECTS: dict[str, bytes] = {}
LOCK = threading.Lock()


def etag(key: str) -> str:
    return f'"{hashlib.sha256(OBJECTS.get(key, b"")).hexdigest()[:32]}"'


def error(status: int, code: str) -> tuple[int, bytes]:
    return status, f"<Error><Code>{code}</Code></Error>".encode()


class Handler(BaseHTTPRequestHandler):
    def apply(self, key: str, sent: bytes) -> tuple[int, bytes]:
        if Path(sys.argv[2]).exists():
            return error(503, "ServiceUnavailable")
        if key.count("/") == 1:
            return 200, b"<ListBucketResult></ListBucketResult>"
        if self.command == "PUT":
            changed = self.headers.get("If-Match", etag(key)) != etag(key)
            if changed or ("If-None-Match" in self.headers and key in OBJECTS):
                return error(412, "PreconditionFailed")
            OBJECTS[key] = sent
            return 200, b""
        if self.command == "DELETE":
            OBJECTS.pop(key, None)
            return 204, b""
        return (200, OBJECTS[key]) if key in OBJECTS else error(404, "NoSuchKey")

    def serve(self) -> None:
        key = self.path.partition("?")[0].rstrip("/")
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with LOCK:
            status, body = self.apply(key, sent)
            tag = etag(key)
        self.send_response(status)
        self.send_header("ETag", tag)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_PUT = do_DELETE = serve


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
