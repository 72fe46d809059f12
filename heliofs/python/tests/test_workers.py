"""Worker processes, as a data loader starts them."""

import hashlib
import json
import multiprocessing
import os
import random
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from cluster import PATIENCE, free_port, heliofs, listens, wait_until

from heliofs import HelioFileSystem

SAMPLES = 60


def sample(number):
    return random.Random(number).randbytes([100, 20_000, 200_000][number % 3])


def start(method, target, *arguments):
    worker = multiprocessing.get_context(method).Process(target=target, args=arguments, daemon=True)
    worker.start()
    return worker


def finish(worker):
    worker.join(PATIENCE)
    worker.kill()
    assert worker.exitcode == 0


def train(fs, root, rank, halfway, killed):
    with fs.open(f"{root}/shard-{rank}", "wb") as shard:
        for number in range(SAMPLES):
            if number == SAMPLES // 2:
                halfway.wait(PATIENCE)
                # This keeps commits in flight, and leaves uncached samples for the next leader.
                while not killed.is_set():
                    fs.pipe(f"{root}/progress-{rank}", b"half")
            assert fs.cat(f"{root}/{number}") == sample(number)
            shard.write(sample(number))
    for number in list(range(SAMPLES)) * 2:
        with fs.open(f"{root}/{number}") as file:
            assert file.read() == sample(number)


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_workers_verify_every_sample_and_save_while_the_leader_is_killed(fs, cluster, root, method):
    fs.pipe({f"{root}/{number}": sample(number) for number in range(SAMPLES)})
    assert len(fs.ls(root)) == SAMPLES
    context = multiprocessing.get_context(method)
    halfway, killed = context.Barrier(3), context.Event()
    workers = [start(method, train, fs, root, rank, halfway, killed) for rank in range(2)]
    halfway.wait(PATIENCE)
    leader = cluster.leader()
    cluster.kill(leader)
    killed.set()
    try:
        for rank, worker in enumerate(workers):
            finish(worker)
            assert fs.cat(f"{root}/shard-{rank}") == b"".join(map(sample, range(SAMPLES)))
    finally:
        cluster.start(leader)


def test_inherited_files_fail_in_the_child_and_still_work_in_the_parent(fs, root):
    def child():
        for call in (reader.read, lambda: writer.write(b"child"), writer.close):
            with pytest.raises(OSError, match="forked"):
                call()
        reader.close()
        writer.discard()

    fs.pipe(f"{root}/a", b"a")
    with fs.open(f"{root}/a") as reader, fs.open(f"{root}/b", "wb") as writer:
        writer.write(b"parent")
        finish(start("fork", child))
        assert reader.read() == b"a"
    assert fs.cat(f"{root}/b") == b"parent"


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_worker_ends_its_session(fs, cluster, method):
    url = "helio://" + cluster.format(method)
    finish(start(method, fs.touch, f"{url}/a"))
    wait_until(lambda: "(library)" not in heliofs("status", url, "--json"))
    for log in cluster.directory.glob("*.log"):
        for line in log.read_text().splitlines():
            assert not ("unresponsive for too long" in line and f'volume="{method}"' in line)
    assert fs.exists(f"{url}/a")
    assert "(library)" in heliofs("status", url, "--json")


def touch_and_die(fs, path, together):
    fs.touch(path)
    # Otherwise one session could expire while the other worker is still starting.
    together.wait(PATIENCE)
    signal.raise_signal(signal.SIGTERM)


def test_killed_workers_leave_the_volume_healthy(fs, cluster):
    url = "helio://" + cluster.format("killed")
    # A pool kills its workers in this way too, unless they are quicker to exit.
    together = multiprocessing.get_context("spawn").Barrier(2)
    workers = [start("spawn", touch_and_die, fs, f"{url}/{it}", together) for it in range(2)]
    for worker in workers:
        worker.join(PATIENCE)
        assert worker.exitcode == -signal.SIGTERM

    def has_been_silent():
        status = json.loads(heliofs("status", url, "--json"))
        assert [it["mount_point"] for it in status["mounts"]] == ["(library)"] * 2
        assert "is silent" not in json.dumps(status["problems"])
        return all(it["silent_ms"] > 11_000 for it in status["mounts"])

    wait_until(has_been_silent)


@pytest.fixture
def role(cluster, monkeypatch):
    """A volume on a gateway's bucket, and the requests to the source of its expiring credentials."""
    secret = hashlib.sha256(Path(os.environ["HELIOFS_TOKEN_FILE"]).read_bytes()).hexdigest()
    requests = []

    class Credentials(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            requests.append(self.client_address)
            expiry = (datetime.now(UTC) + timedelta(seconds=30)).strftime("%Y-%m-%dT%H:%M:%SZ")
            body = json.dumps(
                {
                    "AccessKeyId": "heliofs",
                    "SecretAccessKey": secret,
                    "Token": "t",
                    "Expiration": expiry,
                }
            )
            self.wfile.write(
                f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
            )

    with ExitStack() as stack:
        port, store = free_port(), "helio://" + cluster.format("store")
        gateway = subprocess.Popen([os.environ["HELIOFS"], "gateway", store, f"127.0.0.1:{port}"])
        stack.enter_context(gateway)
        stack.callback(gateway.kill)
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Credentials))
        threading.Thread(target=server.serve_forever).start()
        stack.callback(server.shutdown)
        monkeypatch.setenv(
            "AWS_CONTAINER_CREDENTIALS_FULL_URI", f"http://127.0.0.1:{server.server_port}"
        )
        wait_until(lambda: listens(port))
        heliofs(
            "format",
            cluster.url,
            "role",
            "--no-backup",
            "--bucket",
            f"http://127.0.0.1:{port}/bucket",
        )
        stack.callback(HelioFileSystem().disconnect)
        yield f"{cluster.hosts}/role", requests


def test_children_of_a_busy_parent_fetch_their_own_credentials(fs, role):
    (root, requests), done, data = role, threading.Event(), sample(2)
    fs.pipe(f"{root}/a", data)

    def verify():
        assert fs.cat(f"{root}/a") == data

    def keep_reading():
        while not done.is_set():
            verify()

    with ThreadPoolExecutor() as pool:
        reading = pool.submit(keep_reading)
        try:
            for _ in range(int(os.environ.get("FORKS", "20"))):
                before = len(requests)
                finish(start("fork", verify))
                assert len(requests) > before
        finally:
            done.set()
        reading.result()
