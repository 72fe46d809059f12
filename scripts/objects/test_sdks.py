"""One script of requests, through a client of each family of AWS SDKs.

A client reads one request in JSON from each line of its input, and prints one line for it. That
has the fields that its SDK has read, or the `status` and `code` of an error of the service. Any
other failure ends the client. Bodies are in the request's `file`.
"""

import base64
import hashlib
import json
import os
import random
import shutil
import subprocess
import sys
import uuid
from pathlib import Path

import boto3
import icechunk
import pytest
import requests
import zarr

GATEWAY, MOUNT = os.environ["GATEWAY"], Path(os.environ["MOUNT"])
SOURCES = Path(__file__).with_name("sdks")
CLIENTS = {
    "rust": [os.environ["RUST_CLIENT"]],
    "go": [os.environ["GO_CLIENT"]],
    "javascript": ["node", SOURCES / "client.js"],
    "crt": [sys.executable, SOURCES / "crt.py"],
}

# The clients upload in parts of 5 MiB.
SIZES = {"empty": 0, "one part": 1000, "many parts": 11 << 20}
KEY, METADATA = "a b/ü+%25&.bin", {"owner": "bob"}


@pytest.fixture(scope="module", params=CLIENTS)
def process(request):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(CLIENTS[request.param], text=True, **pipes) as process:
        yield process


@pytest.fixture
def bucket():
    name = f"sdks-{uuid.uuid4().hex}"
    boto3.client("s3").create_bucket(Bucket=name)
    yield name
    shutil.rmtree(MOUNT / name)


@pytest.fixture
def ask(process, bucket, tmp_path):
    def ask(op, key=KEY, body=b"", **fields):
        file = tmp_path / "body"
        file.write_bytes(body)
        request = {"op": op, "bucket": bucket, "key": key, "file": str(file)} | fields
        print(json.dumps(request), file=process.stdin, flush=True)
        return json.loads(process.stdout.readline()) | {"body": file.read_bytes()}

    return ask


@pytest.fixture(params=SIZES)
def data(request, ask):
    """The content of the object at KEY."""
    data = random.Random(0).randbytes(SIZES[request.param])
    assert error(ask("upload", body=data, metadata=METADATA)) is None
    return data


def error(response):
    return (response["status"], response["code"]) if "status" in response else None


def test_an_upload_comes_back(ask, bucket, data):
    assert (MOUNT / bucket / KEY).read_bytes() == data
    got, head = ask("get"), ask("head")
    assert (error(got), got["body"], got["metadata"]) == (None, data, METADATA)
    assert (head["length"], head["metadata"], head["etag"]) == (len(data), METADATA, got["etag"])
    is_whole = len(data) < 5 << 20
    assert head["etag"].endswith(hashlib.md5(data).hexdigest() + '"' if is_whole else '-3"')
    # The transfer managers ask for ranges or parts.
    downloaded = ask("download")
    assert (error(downloaded), downloaded["body"]) == (None, data)


def test_ranges(ask, data):
    for text, wanted in ("1-3", data[1:4]), ("-7", data[-7:]), ("0-99999999", data):
        if data:
            got = ask("get", range=f"bytes={text}")
            assert (error(got), got["body"]) == (None, wanted)
    assert error(ask("get", range=f"bytes={len(data) + 1}-")) == (416, "InvalidRange")


def test_conditions(ask, data):
    etag = ask("head")["etag"]
    for op in "get", "head":
        assert error(ask(op, ifNoneMatch=etag))[0] == 304
        assert error(ask(op, ifMatch='"other"'))[0] == 412
        assert error(ask(op, ifMatch=etag, ifNoneMatch='"other"')) is None
        assert error(ask(op, "missing"))[0] == 404
    assert error(ask("get", "missing")) == (404, "NoSuchKey")
    for condition in {"ifNoneMatch": "*"}, {"ifMatch": '"other"'}:
        assert error(ask("put", body=b"new", **condition)) == (412, "PreconditionFailed")
    assert ask("get")["body"] == data
    assert error(ask("put", body=b"new", ifMatch=etag)) is None
    assert ask("get")["body"] == b"new"


def test_a_copy_has_the_content_and_the_metadata(ask, bucket, data):
    etag = ask("copy", "copy", source=requests.utils.quote(f"{bucket}/{KEY}"))["etag"]
    got = ask("get", "copy")
    assert (got["body"], got["metadata"], got["etag"]) == (data, METADATA, etag)
    assert error(ask("copy", "copy", source=f"{bucket}/missing")) == (404, "NoSuchKey")


def test_presigned_requests(ask, data):
    link = ask("presign", method="GET")
    got = requests.get(link["url"], headers=link["headers"])
    assert (got.status_code, got.content) == (200, data)
    link = ask("presign", "new", method="PUT", metadata=METADATA)
    assert requests.put(link["url"], headers=link["headers"], data=data).status_code == 200
    got = ask("get", "new")
    assert (got["body"], got["metadata"]) == (data, METADATA)


def test_listings_in_pages(ask):
    keys = sorted([KEY, "a b/two", "c/d/e", "f", "g&<h", "i"])
    for key in keys:
        ask("put", key)
    assert ask("list", delimiter="")["keys"] == keys
    listed = ask("list", delimiter="/")
    assert (listed["keys"], listed["prefixes"]) == (["f", "g&<h", "i"], ["a b/", "c/"])
    for key in [*keys, "missing"]:
        assert error(ask("delete", key)) is None
    assert ask("list", delimiter="/") == {"keys": [], "prefixes": [], "body": b""}


def test_copies_get_the_checksum_that_they_ask_for(bucket):
    s3, data = boto3.client("s3"), random.Random(0).randbytes(9 << 20)
    source, target = {"Bucket": bucket, "Key": "source"}, {"Bucket": bucket, "Key": "copy"}

    def sha256(data):
        return base64.b64encode(hashlib.sha256(data).digest()).decode()

    s3.put_object(**source, Body=data)
    s3.copy_object(**target, CopySource=source, ChecksumAlgorithm="SHA256")
    assert s3.head_object(**target, ChecksumMode="ENABLED")["ChecksumSHA256"] == sha256(data)
    # This copies two parts.
    s3.copy(source, **target, ExtraArgs={"ChecksumAlgorithm": "SHA256"})
    parts = b"".join(hashlib.sha256(it).digest() for it in (data[: 8 << 20], data[8 << 20 :]))
    assert s3.head_object(**target, ChecksumMode="ENABLED")["ChecksumSHA256"] == sha256(parts) + "-2"
    # The checksums of its parts are of the former algorithm.
    s3.copy_object(**target, CopySource=target, MetadataDirective="REPLACE", ChecksumAlgorithm="SHA1")
    assert s3.get_object(**target, PartNumber=2)["Body"].read() == data[8 << 20 :]
    (MOUNT / bucket / "source").write_bytes(b"by a program")
    s3.copy_object(**target, CopySource=source, ChecksumAlgorithm="SHA256")
    assert s3.head_object(**target, ChecksumMode="ENABLED")["ChecksumSHA256"] == sha256(b"by a program")


def test_a_copy_ignores_no_date(bucket):
    s3, dates = boto3.client("s3"), ["Thu, 1 Jan 2026 00:00:00 GMT", "0"]
    s3.put_object(Bucket=bucket, Key="source")

    def add_date(request, **_):
        request.headers["x-amz-copy-source-if-unmodified-since"] = dates.pop(0)

    s3.meta.events.register("before-sign.s3.CopyObject", add_date)
    for code in "PreconditionFailed", "InvalidArgument":
        with pytest.raises(s3.exceptions.ClientError, match=code):
            s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/source")


def test_icechunk_commits_and_reads_back_over_http_1(bucket):
    storage = icechunk.s3_storage(
        bucket=bucket,
        prefix="ice",
        region="us-east-1",
        endpoint_url=GATEWAY.replace("https:", "http:"),
        allow_http=True,
        force_path_style=True,
        access_key_id=os.environ["AWS_ACCESS_KEY_ID"],
        secret_access_key=os.environ["AWS_SECRET_ACCESS_KEY"],
    )
    repository = icechunk.Repository.create(storage)
    for value in 1, 2:
        session = repository.writable_session("main")
        array = zarr.create_array(session.store, shape=9000, chunks=1000, dtype="i4", overwrite=True)
        array[:] = range(value, value + 9000)
        session.commit(str(value))
    session = icechunk.Repository.open(storage).readonly_session("main")
    assert zarr.open_array(session.store, mode="r")[:].tolist() == list(range(2, 9002))
