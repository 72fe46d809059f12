"""A small S3 server whose buckets are directories of the current one. Usage: object_store.py PORT

The file BUCKET.fault makes a bucket `down`, `full` or `denied`. The access key `reader` cannot write.
"""

import hashlib
import html
import re
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

LOCK = threading.Lock()

Response = tuple[int, bytes, dict[str, str]]


def etag(content: bytes) -> str:
    return f'"{hashlib.sha256(content).hexdigest()[:32]}"'


def error(status: int, code: str) -> Response:
    return status, f"<Error><Code>{code}</Code></Error>".encode(), {}


def listing(bucket: Path, query: dict[str, str]) -> Response:
    prefix, rows = query.get("prefix", ""), []
    files = {str(it.relative_to(bucket)): it for it in bucket.rglob("*") if it.is_file()}
    for key in sorted(files):
        if not key.startswith(prefix) or key <= query.get("start-after", ""):
            continue
        name, slash, _ = key.removeprefix(prefix).partition("/")
        if slash and query.get("delimiter"):
            rows.append(f"<CommonPrefixes><Prefix>{html.escape(prefix + name)}/</Prefix></CommonPrefixes>")
        else:
            rows.append(
                f"<Contents><Key>{html.escape(key)}</Key><Size>{files[key].stat().st_size}</Size>"
                "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            )
    return 200, f"<ListBucketResult>{''.join(dict.fromkeys(rows))}</ListBucketResult>".encode(), {}


class Handler(BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1

    def reject(self, bucket: Path) -> Response | None:
        fault = bucket.with_suffix(".fault")
        state = fault.read_text().strip() if fault.exists() else ""
        is_reader = "Credential=reader/" in self.headers.get("Authorization", "")
        if state == "down" or bucket.is_file():
            return error(503, "ServiceUnavailable")
        if state == "denied" or (is_reader and self.command not in ("GET", "HEAD")):
            return error(403, "AccessDenied")
        return error(403, "QuotaExceeded") if state == "full" and self.command == "PUT" else None

    def apply(self, sent: bytes) -> Response:
        url = urlsplit(self.path)
        name, _, key = unquote(url.path).strip("/").partition("/")
        bucket, query = Path(name), dict(parse_qsl(url.query))
        if rejection := self.reject(bucket):
            return rejection
        if self.command == "POST":
            return error(501, "NotImplemented")
        if not key:
            return listing(bucket, query) if "list-type" in query else (200, b"", {})
        path = bucket / key
        if self.command == "DELETE":
            path.unlink(missing_ok=True)
            return 204, b"", {}
        content = path.read_bytes() if path.is_file() else None
        if self.command == "PUT":
            return self.store(path, content, sent)
        return error(404, "NoSuchKey") if content is None else self.read(content)

    def store(self, path: Path, present: bytes | None, sent: bytes) -> Response:
        tag = etag(present or b"")
        changed = self.headers.get("If-Match", tag) != tag
        if changed or ("If-None-Match" in self.headers and present is not None):
            return error(412, "PreconditionFailed")
        path.parent.mkdir(parents=True, exist_ok=True)
        # Some commands read the bucket as a directory.
        Path("upload").write_bytes(sent)
        Path("upload").replace(path)
        return 200, b"", {"ETag": etag(sent)}

    def read(self, content: bytes) -> Response:
        headers, size = {"ETag": etag(content)}, len(content)
        asked = re.fullmatch(r"bytes=(\d*)-(\d*)", self.headers.get("Range", ""))
        if not asked:
            return 200, content, headers
        first = int(asked[1]) if asked[1] else max(0, size - int(asked[2]))
        last = min(int(asked[2]), size - 1) if asked[1] and asked[2] else size - 1
        if first >= size:
            return error(416, "InvalidRange")
        headers["Content-Range"] = f"bytes {first}-{last}/{size}"
        return 206, content[first : last + 1], headers

    def serve(self) -> None:
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with LOCK:
            status, body, headers = self.apply(sent)
        self.send_response(status)
        headers |= {"Content-Length": str(len(body)), "Last-Modified": self.date_time_string()}
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
