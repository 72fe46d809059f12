"""Serves Google Cloud Storage's XML API on top of gcp-storage-emulator.

That package keeps the buckets and objects and serves the JSON API. Its XML API has no listings,
deletions, preconditions, ETags or multipart uploads, so this file implements them after Google's
reference. It requires a bearer token, but does not verify it.
"""

import hashlib
import importlib
import itertools
import re
import sys
import threading
from datetime import UTC, datetime
from email.utils import format_datetime
from functools import partial
from http.server import ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

# The package has no type annotations.
Handler: Any = importlib.import_module("gcp_storage_emulator.server").RequestHandler
Storage: Any = importlib.import_module("gcp_storage_emulator.storage").Storage

# Google may return fewer than were asked for. Short pages make every test follow the tokens.
PAGE_MAX = 10
KEPT_HEADERS = ("x-goog-storage-class", "x-goog-encryption-kms-key-name")

Headers = dict[str, str]


class Response(NamedTuple):
    status: int
    body: bytes = b""
    headers: Headers | None = None


def element(name: str, **members: object) -> str:
    inside = "".join(f"<{key}>{escape(str(value))}</{key}>" for key, value in members.items())
    return f"<{name}>{inside}</{name}>"


def error(status: int, code: str) -> Response:
    return Response(status, element("Error", Code=code, Message=code).encode())


def etag(content: bytes) -> str:
    return f'"{hashlib.md5(content).hexdigest()}"'


class XmlApi:
    """The operations on objects. The caller holds the lock."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.storage = Storage(use_memory_fs=True)
        self.numbers = itertools.count(1_000_000)
        self.uploads: dict[str, tuple[Headers, dict[int, bytes]]] = {}

    def objects(self, bucket: str) -> dict[str, Any]:
        return dict(self.storage.objects.get(bucket, {}))

    def list(self, bucket: str, query: Headers) -> Response:
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter")
        after = query.get("continuation-token", query.get("start-after", ""))
        entries = {}
        for name, found in self.objects(bucket).items():
            if not name.startswith(prefix):
                continue
            if delimiter and delimiter in name[len(prefix) :]:
                directory = name[: name.index(delimiter, len(prefix)) + 1]
                entries[directory] = element("CommonPrefixes", Prefix=directory)
            else:
                entries[name] = element("Contents", Key=name, Size=found["size"], LastModified=found["updated"])
        names = sorted(name for name in entries if name > after)
        page = names[: min(PAGE_MAX, int(query.get("max-keys", PAGE_MAX)))]
        body = "".join(entries[name] for name in page)
        if len(page) < len(names):
            body += f"<NextContinuationToken>{escape(page[-1])}</NextContinuationToken>"
        return Response(200, f"<ListBucketResult>{body}</ListBucketResult>".encode())

    def put(self, bucket: str, name: str, headers: Headers, content: bytes) -> Response:
        current = self.objects(bucket).get(name, {}).get("generation", "0")
        if headers.get("x-goog-if-generation-match", current) != current:
            return error(412, "PreconditionFailed")
        now, generation = datetime.now(UTC), str(next(self.numbers))
        shown = {key: headers[key] for key in KEPT_HEADERS if key in headers}
        shown |= {"ETag": etag(content), "Last-Modified": format_datetime(now, True), "x-goog-generation": generation}
        stored = {"name": name, "size": len(content), "generation": generation, "updated": now.isoformat()}
        self.storage.create_file(bucket, name, content, stored | {"headers": shown})
        return Response(200, b"", shown)

    def get(self, bucket: str, name: str, headers: Headers) -> Response:
        content, shown = self.storage.get_file(bucket, name), self.objects(bucket)[name]["headers"]
        wanted = re.fullmatch(r"bytes=(\d*)-(\d*)", headers.get("range", ""))
        if not wanted:
            return Response(200, content, shown)
        size = len(content)
        first = int(wanted[1]) if wanted[1] else max(0, size - int(wanted[2]))
        last = min(int(wanted[2]), size - 1) if wanted[1] and wanted[2] else size - 1
        if first >= size:
            return error(416, "InvalidRange")
        return Response(206, content[first : last + 1], shown | {"Content-Range": f"bytes {first}-{last}/{size}"})

    def continue_upload(self, method: str, bucket: str, name: str, query: Headers, body: bytes) -> Response:
        if query["uploadId"] not in self.uploads:
            return error(404, "NoSuchUpload")
        headers, parts = self.uploads[query["uploadId"]]
        if method == "PUT":
            parts[int(query["partNumber"])] = body
            return Response(200, b"", {"ETag": etag(body)})
        del self.uploads[query["uploadId"]]
        if method == "DELETE":
            return Response(204)
        content = b"".join(parts[int(number)] for number in re.findall(rb"<PartNumber>(\d+)", body))
        stored = self.put(bucket, name, headers, content)
        return stored._replace(body=element("CompleteMultipartUploadResult", ETag=etag(content)).encode())

    def respond(self, method: str, target: str, headers: Headers, body: bytes) -> Response:
        url = urlsplit(target)
        bucket, _, name = (unquote(part) for part in url.path[1:].partition("/"))
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        if not headers.get("authorization", "").startswith("Bearer "):
            return error(403, "AccessDenied")
        if self.storage.get_bucket(bucket) is None:
            return error(404, "NoSuchBucket")
        if not name:
            return self.list(bucket, query)
        if "uploads" in query:
            upload = str(next(self.numbers))
            self.uploads[upload] = (headers, {})
            return Response(200, element("InitiateMultipartUploadResult", UploadId=upload).encode())
        if "uploadId" in query:
            return self.continue_upload(method, bucket, name, query, body)
        if method == "PUT":
            return self.put(bucket, name, headers, body)
        if name not in self.objects(bucket):
            return error(404, "NoSuchKey")
        if method == "DELETE":
            self.storage.delete_file(bucket, name)
            return Response(204)
        return self.get(bucket, name, headers)


API = XmlApi()


class BothApis(Handler):  # type: ignore[misc]
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def serve(self) -> None:
        if self.path.startswith("/storage/v1/"):
            with API.lock:
                getattr(Handler, f"do_{self.command}")(self)
            return
        headers = {key.lower(): value for key, value in self.headers.items()}
        body = self.rfile.read(int(headers.get("content-length", 0)))
        with API.lock:
            response = API.respond(self.command, self.path, headers, body)
        self.send_response(response.status)
        for header in ((response.headers or {}) | {"Content-Length": str(len(response.body))}).items():
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), partial(BothApis, API.storage)).serve_forever()
