"""The AWS common runtime as a client of test_sdks.py. It leaves XML to its callers."""

import importlib
import json
import os
import sys
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

# `scripts/setup` installs it on demand, so the type checker cannot rely on finding it.
auth, http, io, s3 = (importlib.import_module(f"awscrt.{it}") for it in ("auth", "http", "io", "s3"))

Fields = dict[str, Any]

GATEWAY, REGION = os.environ["GATEWAY"], "us-east-1"
META = "x-amz-meta-"
HEADERS = {
    "range": "Range",
    "ifMatch": "If-Match",
    "ifNoneMatch": "If-None-Match",
    "source": "x-amz-copy-source",
}
# The method, the type of request and its name.
OPERATIONS = {
    "get": ("GET", "GET_OBJECT", "GetObject"),
    "download": ("GET", "GET_OBJECT", "GetObject"),
    "put": ("PUT", "PUT_OBJECT", "PutObject"),
    "upload": ("PUT", "PUT_OBJECT", "PutObject"),
    "head": ("HEAD", "DEFAULT", "HeadObject"),
    "copy": ("PUT", "DEFAULT", "CopyObject"),
    "delete": ("DELETE", "DEFAULT", "DeleteObject"),
    "list": ("GET", "DEFAULT", "ListObjectsV2"),
}

CREDENTIALS = auth.AwsCredentialsProvider.new_static(
    os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
)
TLS = io.TlsContextOptions()
TLS.override_default_trust_store_from_path(None, os.environ["SSL_CERT_FILE"])
CLIENT = s3.S3Client(
    region=REGION,
    signing_config=s3.create_default_s3_signing_config(region=REGION, credential_provider=CREDENTIALS),
    tls_connection_options=io.ClientTlsContext(TLS).new_connection_options(),
    part_size=5 << 20,
    # Without a target, it may ask the cloud for the type of the machine.
    throughput_target_gbps=1,
)


def message(method: str, request: Fields, path: str = "") -> Any:
    headers = [("Host", GATEWAY.removeprefix("https://"))]
    headers += [(name, request[field]) for field, name in HEADERS.items() if field in request]
    headers += [(META + name, value) for name, value in request.get("metadata", {}).items()]
    path = path or quote(f"/{request['bucket']}/{request['key']}")
    return http.HttpRequest(method, path, http.HttpHeaders(headers))


def send(request: Fields, path: str = "") -> tuple[dict[str, str], bytes]:
    """The headers and the body of the response."""
    method, kind, name = OPERATIONS[request["op"]]
    sent, options = message(method, request, path), {}
    if kind == "PUT_OBJECT":
        sent.headers.add("Content-Length", str(os.path.getsize(request["file"])))
        checksum = s3.S3ChecksumConfig(s3.S3ChecksumAlgorithm.CRC32, s3.S3ChecksumLocation.TRAILER)
        options = {"send_filepath": request["file"], "checksum_config": checksum}
    elif request["op"] == "download":
        # This begins with a HEAD. Otherwise the first request has a range.
        options = {"checksum_config": s3.S3ChecksumConfig(validate_response=True)}
    received: dict[str, str] = {}
    pieces: list[bytes] = []
    CLIENT.make_request(
        type=s3.S3RequestType[kind],
        operation_name=name,
        request=sent,
        on_headers=lambda headers, **_: received.update((it.lower(), text) for it, text in headers),
        on_body=lambda chunk, **_: pieces.append(chunk),
        **options,
    ).finished_future.result()
    return received, b"".join(pieces)


def texts(xml: bytes, path: str) -> list[str]:
    return [it.text or "" for it in ElementTree.fromstring(xml).iterfind(path)] if xml else []


def listing(request: Fields) -> Fields:
    query = {"list-type": "2", "max-keys": "2", "delimiter": request["delimiter"]}
    found: Fields = {"keys": [], "prefixes": []}
    while True:
        _, xml = send(request, f"/{request['bucket']}?{urlencode(query, quote_via=quote)}")
        found["keys"] += texts(xml, "{*}Contents/{*}Key")
        found["prefixes"] += texts(xml, "{*}CommonPrefixes/{*}Prefix")
        if not (token := texts(xml, "{*}NextContinuationToken")):
            return found
        query["continuation-token"] = token[0]


def presign(request: Fields) -> Fields:
    config = s3.create_default_s3_signing_config(region=REGION, credential_provider=CREDENTIALS)
    config = config.replace(
        signature_type=auth.AwsSignatureType.HTTP_REQUEST_QUERY_PARAMS,
        signed_body_header_type=auth.AwsSignedBodyHeaderType.NONE,
        expiration_in_seconds=600,
    )
    signed = auth.aws_sign_request(message(request["method"], request), config).result()
    return {"url": GATEWAY + signed.path, "headers": dict(signed.headers)}


def respond(request: Fields) -> Fields:
    if request["op"] == "list":
        return listing(request)
    if request["op"] == "presign":
        return presign(request)
    headers, body = send(request)
    if request["op"] == "copy":
        return {"etag": texts(body, "{*}ETag")[0]}
    Path(request["file"]).write_bytes(body)
    return {
        "etag": headers.get("etag"),
        "length": int(headers.get("content-length", 0)),
        "metadata": {it.removeprefix(META): headers[it] for it in headers if it.startswith(META)},
    }


for line in sys.stdin:
    try:
        response = respond(json.loads(line))
    except s3.S3ResponseError as error:
        response = {"status": error.status_code, "code": "".join(texts(error.body, "Code"))}
    print(json.dumps(response), flush=True)
