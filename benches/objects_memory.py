"""`make bench ONLY=objects-memory`: the peak memory of `heliofs gateway` under large transfers.

Each workload gets a new gateway with the default settings, and an object is then read back and
compared.
"""

import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import gateway
from gateway import ACCESS_KEY, CURL, SECRET_KEY, at_once, request
from launcher.cluster import Cluster
from launcher.processes import Failure, capture, exit_with
from launcher.sandbox import CACHE
from launcher.usage import memory_mib
from testbed import format_volume, start_cluster, step

sys.path.insert(1, str(CACHE / "tools/objects"))

import boto3  # type: ignore[import-not-found,import-untyped,unused-ignore]

BUCKET = f"{gateway.URL}/bench"
PART = os.urandom(24 << 20)


def content(mib: int) -> Iterator[bytes]:
    """Random bytes without a file of that size. They repeat too rarely to be compressed."""
    size = mib << 20
    return (PART[: size - at] for at in range(0, size, len(PART)))


def presigner() -> Any:
    keys = {"aws_access_key_id": ACCESS_KEY, "aws_secret_access_key": SECRET_KEY}
    config = boto3.session.Config(signature_version="s3v4")
    return boto3.client("s3", "us-east-1", endpoint_url=gateway.URL, config=config, **keys)


def put_large() -> None:
    # With --aws-sigv4, curl would sign the header that it is told to leave out.
    url = presigner().generate_presigned_url("put_object", {"Bucket": "bench", "Key": "large"})
    headers = ("-H", f"Content-Length: {2048 << 20}", "-H", "Transfer-Encoding:")
    with subprocess.Popen([*CURL, "-T-", *headers, url], stdin=subprocess.PIPE) as curl:
        assert curl.stdin
        curl.stdin.writelines(content(2048))
    if curl.returncode:
        raise Failure("the large PUT failed")


def put_many() -> None:
    request(f"{BUCKET}/part-[1-100]", *at_once(100), "--upload-file", "part")


def get_many() -> None:
    request(f"{BUCKET}/part-[1-100]", *at_once(100))


def post_form() -> None:
    fields = presigner().generate_presigned_post("bench", "form")["fields"]
    flags = [it for name, value in fields.items() for it in ("--form-string", f"{name}={value}")]
    with open("form", "wb") as file:
        file.writelines(content(1024))
    capture(*CURL, *flags, "--form", "file=@form", BUCKET)
    os.remove("form")


def measure(cluster: Cluster, label: str, work: Callable[[], None], key: str, mib: int) -> None:
    """After the work, the object `key` must have that much content."""
    pid = gateway.start(cluster, f"cache-dir={Path.cwd()}/cache")
    try:
        request(BUCKET, "--head")
    except Failure:
        request(BUCKET, "-XPUT")
    began = time.monotonic()
    work()
    print(f"    {label:32} {memory_mib(pid, 'VmHWM'):12.0f} {time.monotonic() - began:9.0f}")
    gateway.verify(f"{BUCKET}/{key}", content(mib))
    cluster.servers.stop("gateway")
    shutil.rmtree("cache")


def main(program: str, format_flags: str, *node_flags: str) -> None:
    step("peak memory of a gateway")
    cluster = start_cluster(program, node_flags)
    format_volume(cluster, *shlex.split(format_flags))
    Path("part").write_bytes(PART)
    print(f"\n    {'':32} {'peak RSS, MiB':>12} {'seconds':>9}")
    measure(cluster, "one PUT of 2 GiB", put_large, "large", 2048)
    measure(cluster, "100 PUTs of 24 MiB at once", put_many, "part-100", 24)
    measure(cluster, "100 GETs of 24 MiB at once", get_many, "part-1", 24)
    measure(cluster, "a form upload of 1 GiB", post_form, "form", 1024)


if __name__ == "__main__":
    exit_with(lambda: main(*sys.argv[1:]))
