"""What people do with a gateway, through the programs that they do it with, compared with a mount."""

import base64
import hashlib
import io
import os
import random
import shutil
import subprocess
import uuid
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import botocore.config
import deltalake
import duckdb
import minio
import pyarrow
import pyarrow.dataset
import pyarrow.fs
import pyarrow.parquet
import pytest
import requests
from botocore.exceptions import ClientError

GATEWAY, MOUNT = os.environ["GATEWAY"], Path(os.environ["MOUNT"])
HOST = GATEWAY.removeprefix("https://")
ACCESS, SECRET = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
S3 = boto3.client("s3", config=botocore.config.Config(signature_version="s3v4", retries={"max_attempts": 0}))

RCLONE = f"env -u AWS_CA_BUNDLE rclone --config '' --retries 1 --s3-provider Other --s3-endpoint {GATEWAY} --s3-env-auth --s3-upload-cutoff 6M"
RCLONE_SWIFT = f"rclone --config '' --retries 1 --swift-auth {GATEWAY}/auth/v1.0 --swift-user {ACCESS} --swift-key {SECRET}"
S3CMD = f"s3cmd -c /dev/null --host={HOST} --host-bucket={HOST} --ca-certs=$SSL_CERT_FILE"
S5CMD = f"s5cmd --endpoint-url {GATEWAY}"
SWIFT = f"swift -A {GATEWAY}/auth/v1.0 -U {ACCESS} -K {SECRET}"

# How each of them uploads the working directory to the bucket $B, downloads into it, and empties the bucket.
CLIENTS = {
    "awscli": ("aws s3 sync . s3://$B", "aws s3 sync s3://$B .", "aws s3 rm --recursive s3://$B"),
    "rclone": (f"{RCLONE} sync . :s3:$B", f"{RCLONE} sync :s3:$B .", f"{RCLONE} delete :s3:$B"),
    "rclone-swift": (f"{RCLONE_SWIFT} sync . :swift:$B", f"{RCLONE_SWIFT} sync :swift:$B .", f"{RCLONE_SWIFT} delete :swift:$B"),
    "s3cmd": (f"{S3CMD} sync ./ s3://$B/", f"{S3CMD} sync s3://$B/ ./", f"{S3CMD} rm -rf s3://$B"),
    "s5cmd": (f"{S5CMD} cp -p 5 ./ s3://$B/", f'{S5CMD} cp "s3://$B/*" .', f'{S5CMD} rm "s3://$B/*"'),
    "swift": (f"{SWIFT} upload -S 6M $B .", f"{SWIFT} download $B", f"{SWIFT} delete $B && {SWIFT} delete ${{B}}_segments"),
}


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    """Names that signatures and listings trip over; files that are empty, inline, packed, and uploaded in parts."""
    top = tmp_path_factory.mktemp("tree")
    sizes = {"empty": 0, "a/b/c/deep": 4096, "a-1": 4097, "a.txt": 1, "a b/c+d%25&e=f.txt": 70_000, "ü/日本語": 9, "large": 17 << 20}
    for name, size in (sizes | {f"many/{n}": n * 1000 for n in range(20)}).items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(random.Random(name).randbytes(size))
    return top


@pytest.fixture
def bucket():
    name = f"clients-{uuid.uuid4().hex}"
    S3.create_bucket(Bucket=name)
    yield name
    if (MOUNT / name).exists():
        shutil.rmtree(MOUNT / name)


def sums(top):
    return {str(path.relative_to(top)): hashlib.sha256(path.read_bytes()).hexdigest() for path in top.rglob("*") if path.is_file()}


def run(command, directory, bucket):
    subprocess.run(command, shell=True, check=True, cwd=directory, env=os.environ | {"B": bucket}, timeout=300)


@pytest.mark.parametrize("client", CLIENTS)
def test_a_tree_goes_there_and_back(client, tree, bucket, tmp_path):
    upload, download, delete = CLIENTS[client]
    run(upload, tree, bucket)
    assert sums(MOUNT / bucket) == sums(tree)
    # These have no MD5 that a client could compare.
    shutil.copytree(tree, MOUNT / bucket / "written")
    with open(MOUNT / bucket / "a.txt", "ab") as file:
        file.write(b"more")
    run(download, tmp_path, bucket)
    assert sums(tmp_path) == sums(MOUNT / bucket)
    run(delete, tmp_path, bucket)
    assert sums(MOUNT / bucket) == {}


def test_swift_does_not_take_an_empty_file_for_one_that_a_mount_has_written(bucket, tmp_path):
    written, local = MOUNT / bucket / "file", tmp_path / "file"
    for command, expected in ("download", b"content"), ("upload", b""):
        written.write_bytes(b"content")
        local.write_bytes(b"")
        run(f"{SWIFT} {command} --skip-identical $B file", tmp_path, bucket)
        assert written.read_bytes() == local.read_bytes() == expected


@pytest.mark.parametrize("secure", [True, False])
def test_a_tree_goes_there_and_back_with_minio(secure, tree, bucket, tmp_path):
    client = minio.Minio(HOST, ACCESS, SECRET, secure=secure)
    for name in sums(tree):
        client.fput_object(bucket, name, str(tree / name))
    for found in client.list_objects(bucket, recursive=True):
        client.fget_object(bucket, found.object_name, str(tmp_path / found.object_name))
    assert sums(tmp_path) == sums(MOUNT / bucket) == sums(tree)


def test_restic_restores_through_gateway_and_mount(tree, bucket, tmp_path):
    restic, there = "RESTIC_PASSWORD=x restic --no-cache -r", f"s3:{GATEWAY}/$B"
    run(f"{restic} {there} init && {restic} {there} backup . && {restic} {there} check --read-data", tree, bucket)
    for name, repository in ("gateway", there), ("mount", MOUNT / bucket):
        run(f"{restic} {repository} restore --no-lock latest --target {name}", tmp_path, bucket)
        assert sums(tmp_path / name) == sums(tree)


def test_parquet_that_a_program_wrote_is_queried(bucket):
    table = pyarrow.table({"n": range(300_000), "kind": [n % 3 for n in range(300_000)]})
    pyarrow.parquet.write_to_dataset(table, MOUNT / bucket / "table", partition_cols=["kind"], row_group_size=20_000)
    store = pyarrow.fs.S3FileSystem(endpoint_override=GATEWAY, access_key=ACCESS, secret_key=SECRET, region="us-east-1")
    found = pyarrow.dataset.dataset(f"{bucket}/table", filesystem=store, partitioning="hive")
    assert found.to_table().sort_by("n")["n"] == table["n"]
    # DuckDB's own S3 client is an extension that it would download.
    assert duckdb.from_arrow(found).filter("kind = 1").sum("n").fetchall() == [(sum(range(1, 300_000, 3)),)]


def test_two_writers_of_a_delta_table_lose_nothing(bucket):
    url, options = f"s3://{bucket}/table", {"aws_conditional_put": "etag"}
    patient = deltalake.CommitProperties(max_commit_retries=100)

    def append(n):
        deltalake.write_deltalake(url, pyarrow.table({"n": [n]}), mode="append", storage_options=options, commit_properties=patient)

    append(0)
    with ThreadPoolExecutor(2) as writers:
        list(writers.map(append, range(1, 31)))
    for table in deltalake.DeltaTable(url, storage_options=options), deltalake.DeltaTable(MOUNT / bucket / "table"):
        assert (table.version(), sorted(table.to_pyarrow_table()["n"].to_pylist())) == (30, list(range(31)))


def test_random_names_are_listed_in_pages_in_the_order_of_their_bytes(bucket):
    chance = random.Random(1)

    def name():
        return "a" + "".join(chance.choices("a0-. +%&<\r\x01ü\U0010ffff", k=chance.randrange(3)))

    keys = {"/".join(name() for _ in range(chance.randint(1, 3))) + "f" for _ in range(300)}
    for key in keys:
        S3.put_object(Bucket=bucket, Key=key)
    # Names that are no text are no keys, and hide none.
    for n in range(30):
        (MOUNT / bucket / os.fsdecode(b"a\x80%d" % n)).touch()
        (MOUNT / bucket / os.fsdecode(b"a\xff%d" % n)).touch()
    for operation in "list_objects", "list_objects_v2":
        for delimiter in "", "/", "-":
            pages = S3.get_paginator(operation).paginate(Bucket=bucket, Delimiter=delimiter, PaginationConfig={"PageSize": 7})
            listed = []
            for page in pages:
                objects = [it["Key"] for it in page.get("Contents", [])]
                assert objects == sorted(objects)
                listed += sorted(objects + [it["Prefix"] for it in page.get("CommonPrefixes", [])])
            assert listed == sorted({"".join(key.partition(delimiter)[:2]) if delimiter else key for key in keys})


def test_a_browser_uploads_by_form_and_by_script(bucket):
    form = S3.generate_presigned_post(bucket, "form", Conditions=[["content-length-range", 1, 10]])

    def post(content, **changed):
        return requests.post(form["url"], data=form["fields"] | changed, files={"file": content}).status_code

    assert post(b"hello") == 204
    assert post(b"more than is allowed") == 400
    assert post(b"hello", key="other") in (400, 403)
    url = S3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "script"})
    for origin, allowed in ("https://app.example", "https://app.example"), ("https://other.example", None):
        asked = requests.options(url, headers={"Origin": origin, "Access-Control-Request-Method": "PUT"})
        assert asked.headers.get("Access-Control-Allow-Origin") == allowed
    assert requests.put(url, data=b"world").ok
    assert {path.name: path.read_bytes() for path in (MOUNT / bucket).iterdir()} == {"form": b"hello", "script": b"world"}


def test_a_form_with_default_settings_names_its_object_after_its_file(bucket: str) -> None:
    fields = {"success_action_status": "201", "x-amz-meta-name": "${filename}"}
    conditions = [{"success_action_status": "201"}, ["starts-with", "$x-amz-meta-name", ""]]
    form = boto3.client("s3").generate_presigned_post(bucket, "in/${filename}", fields, conditions)
    response = requests.post(form["url"], data=form["fields"], files={"file": ("a.csv", b"1,2\r\n")})
    assert response.status_code == 201 and "<Key>in/a.csv</Key>" in response.text
    assert S3.head_object(Bucket=bucket, Key="in/a.csv")["Metadata"] == {"name": "a.csv"}


def test_a_file_name_in_utf8_survives_a_body_with_a_trailer(bucket: str) -> None:
    data, disposition = os.urandom(3 << 20), 'attachment; filename="Grüße.txt"'
    S3.put_object(Bucket=bucket, Key="named", Body=data, ContentDisposition=disposition)
    stored = S3.get_object(Bucket=bucket, Key="named")
    assert stored["Body"].read() == data and "ChecksumCRC32" in stored
    assert stored["ContentDisposition"].encode("latin-1").decode() == disposition


def test_an_upload_in_parts_is_checked_as_a_whole(bucket):
    def crc(data):
        return base64.b64encode(zlib.crc32(data).to_bytes(4, "big")).decode()

    data, where = os.urandom(9 << 20), {"Bucket": bucket, "Key": "whole"}
    with pytest.raises(ClientError, match="BadDigest"):
        S3.upload_fileobj(io.BytesIO(data), **where, ExtraArgs={"ChecksumCRC32": crc(b"other")})
    assert list((MOUNT / bucket).iterdir()) == []
    S3.upload_fileobj(io.BytesIO(data), **where, ExtraArgs={"ChecksumCRC32": crc(data)})
    assert S3.head_object(**where, ChecksumMode="ENABLED")["ChecksumCRC32"] == crc(data)
    S3.upload_fileobj(io.BytesIO(data), **where, ExtraArgs={"ChecksumAlgorithm": "SHA256"})
    of_parts = hashlib.sha256(hashlib.sha256(data[: 8 << 20]).digest() + hashlib.sha256(data[8 << 20 :]).digest())
    assert S3.head_object(**where, ChecksumMode="ENABLED")["ChecksumSHA256"] == base64.b64encode(of_parts.digest()).decode() + "-2"
