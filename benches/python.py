"""`make bench ONLY=python`: the Python package beside s3fs through `heliofs gateway`.

Both use one volume, and neither has a disk cache. Each measurement is a new process, and each
system reads what the other has written, so that reads are cold. The memory of s3fs excludes the
gateway, whose buffer is several times that of the package. A relay delays the bucket for the
package and the gateway alike. The gateway and the metadata nodes are always on loopback.
"""

import os
import subprocess
import sys
from pathlib import Path

import gateway
from launcher.processes import exit_with, fetch
from launcher.sandbox import CACHE
from testbed import S3_PORT, format_volume, keep_awake, start_cluster, start_relay, step

RELAY_PORT = 9100


def main(
    program: str, load: str, site: str, rtt_ms: int, sizes: list[str], node_flags: list[str]
) -> int:
    """`site` contains the installed package, and `sizes` are the arguments of the workloads."""
    step("starting S3, three metadata nodes and a gateway")
    cluster, port = start_cluster(program, node_flags), RELAY_PORT if rtt_ms else S3_PORT
    if rtt_ms:
        start_relay(cluster.servers, load, port, S3_PORT, rtt_ms)
        cluster.servers.retry(lambda: fetch(port, "/"))
    format_volume(cluster, "--trash-days=0", bucket=f"http://127.0.0.1:{port}/bench")
    gateway.start(cluster, f"cache-dir={Path.cwd()}/cache,cache-size=0")

    step("measuring")
    keep_awake(cluster.servers)
    keys = {"AWS_ACCESS_KEY_ID": gateway.ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": gateway.SECRET_KEY}
    environment = {**os.environ, **keys, "PYTHONPATH": f"{site}:{CACHE}/tools/s3fs"}
    workloads = (sys.executable, Path(__file__).with_name("python_files.py"))
    return subprocess.call([*workloads, cluster.volume, gateway.URL, *sizes], env=environment)


if __name__ == "__main__":
    words = sys.argv
    exit_with(lambda: main(words[1], words[2], words[3], int(words[4]), words[5:8], words[8:]))
