"""Starts each system in the current directory, mounts it, and measures workloads on it."""

import itertools
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from launcher import juicefs, mounts, s3
from launcher.cluster import Cluster
from launcher.processes import Failure, Servers, fetch, run
from launcher.usage import cpu_seconds, memory_mib

from .content import MIB, expect, verify, verify_piece, write
from .resident import wait_for_compaction
from .rows import ROWS
from .settings import ETCD, NODES_MAX, Conditions

T = TypeVar("T")

# Each trial has its own network namespace, so these ports are always free.
BUCKET_PORT = 24000
NODE_PORTS = {node: 24010 + node for node in range(1, NODES_MAX + 1)}
METRICS_PORTS = {node: port + 10 for node, port in NODE_PORTS.items()}
CONTROL_PORTS = {node: 24030 + node for node in NODE_PORTS}
META_PORT = 24004

FAR_ROUND_TRIP_MS = 20
REGION_ROUND_TRIP_MS = 100
# Where the group far reaches its metadata server, by round-trip time.
FAR_PORTS = {0: META_PORT, FAR_ROUND_TRIP_MS: 24005, REGION_ROUND_TRIP_MS: 24006}

PASSPHRASE = "a passphrase for this benchmark"


class System:
    """A bucket and the means to measure. Each subclass adds a file system."""

    keeps_data = True
    # The mount options that make each namespace operation wait for its commit.
    waiting_options: tuple[str, ...] = ()

    def __init__(self, program: str, group: str, conditions: Conditions) -> None:
        self.program, self.group, self.conditions = program, group, conditions
        self.servers = Servers()
        # The process that serves each mount point.
        self.mounts: dict[Path, int] = {}
        self.mount_numbers = itertools.count(1)
        self.samples: dict[str, dict[str, float]] = {}

    def start(self) -> None:
        timing = (self.conditions.get_ms, self.conditions.put_ms, self.conditions.mb_per_second)
        s3.start_memory_bucket(self.servers, BUCKET_PORT, *timing)

    def mount(self, *options: str) -> Path:
        """Returns a new mount of the volume, with empty caches."""
        point = Path(f"mount-{next(self.mount_numbers)}").absolute()
        self.mounts[point] = self.serve(point, options)
        return point

    def mount_control(self, *options: str) -> Path:
        """Starts and mounts a second cluster, which shares only the machine with the first."""
        raise NotImplementedError

    def unmount(self, point: Path) -> None:
        mounts.unmount(self.servers, point)
        del self.mounts[point]

    def serve(self, point: Path, options: tuple[str, ...]) -> int:
        """Mounts the volume at a new directory, and returns the process that serves it."""
        raise NotImplementedError

    def set_quota(self, mount: Path, name: str) -> None:
        """Limits a directory in the root to 100 GiB, if the system has quotas."""

    def pause(self) -> None:
        """Waits until background uploads have started and short-lived caches have expired."""

    def usage(self) -> dict[str, float]:
        self.servers.check()
        counters = s3.counters(BUCKET_PORT)
        return {
            "cpu_seconds": cpu_seconds(set(self.mounts.values())),
            # This process, and the programs that it has waited for.
            "workload_cpu_seconds": sum(os.times()[:4]),
            "fetched_mib": counters.get("bytes_out", 0) / MIB,
            "requests": counters.get("GET", 0) + counters.get("PUT", 0),
        }

    def measure(self, label: str, work: Callable[[], T]) -> T:
        # The kernel must not write back an earlier workload's pages during this one.
        os.sync()
        if self.conditions.resident:
            wait_for_compaction()
        before, start = self.usage(), time.monotonic()
        result = work()
        seconds = time.monotonic() - start
        used = {name: value - before[name] for name, value in self.usage().items()}
        self.samples[label] = {"seconds": seconds, **used}
        print(f"    {seconds:8.3f} s  {label}", flush=True)
        return result

    def node_pids(self) -> list[int]:
        return [it.pid for name, it in self.servers.running.items() if name.startswith("node-")]

    def record_node_memory(self, label: str) -> None:
        """Adds the highest peak so far of any metadata node of heliofs to a sample."""
        if nodes := self.node_pids():
            self.samples[label]["node_peak_mib"] = max(memory_mib(it, "VmHWM") for it in nodes)

    def verify(self, path: Path, size: int) -> None:
        if self.keeps_data:
            verify(path, size)

    def verify_piece(self, path: Path, offset: int, length: int, data: bytes) -> None:
        if self.keeps_data:
            verify_piece(path, offset, length, data)


class Distributed(System):
    """What heliofs and JuiceFS have in common, so that both get the same treatment."""

    always_encrypts = False
    # How new mounts and commands reach the metadata.
    url: str

    def start(self) -> None:
        super().start()
        if self.group == "far":
            for round_trip_ms in (FAR_ROUND_TRIP_MS, REGION_ROUND_TRIP_MS):
                port = FAR_PORTS[round_trip_ms]
                relay = (sys.executable, "-m", f"{__package__}.relay", port, META_PORT)
                self.servers.start(f"relay-{port}", *relay, round_trip_ms)
        bucket = ["--storage", "s3", "--bucket", f"http://127.0.0.1:{BUCKET_PORT}/bench"]
        trash = ["--trash-days", str(self.conditions.trash_days)]
        encrypts = self.always_encrypts or self.conditions.encrypt
        encryption = self.prepare_encryption() if encrypts else []
        self.create_volume([*bucket, *trash, *encryption])

    def set_distance(self, round_trip_ms: int) -> None:
        """Chooses how far later mounts are from the only metadata server."""
        raise NotImplementedError

    def prepare_encryption(self) -> list[str]:
        """Provides a secret to all later commands, and returns the flags of `format`."""
        raise NotImplementedError

    def create_volume(self, flags: list[str]) -> None:
        raise NotImplementedError

    def mount_arguments(self) -> list[str]:
        raise NotImplementedError

    def serve(self, point: Path, options: tuple[str, ...]) -> int:
        return mounts.mount(self.servers, self.program, self.mount_arguments(), point, *options).pid

    def pause(self) -> None:
        # This is twice the flush age of heliofs, and twice the attribute timeout of JuiceFS.
        time.sleep(2)


class Heliofs(Distributed):
    waiting_options = ("--dir-sync",)

    def set_distance(self, round_trip_ms: int) -> None:
        self.url = f"helio://127.0.0.1:{FAR_PORTS[round_trip_ms]}"

    def prepare_encryption(self) -> list[str]:
        os.environ["HELIOFS_PASSPHRASE"] = PASSPHRASE
        return ["--encrypt"]

    def create_volume(self, flags: list[str]) -> None:
        if self.group == "far":
            self.set_distance(FAR_ROUND_TRIP_MS)
            # A mount that reconnects may use this address, which must not bring it nearer.
            farthest = f"127.0.0.1:{FAR_PORTS[REGION_ROUND_TRIP_MS]}"
            node_flags = self.conditions.node_flags
            near = Cluster(self.program, "node", [META_PORT], node_flags, self.servers)
            near.start(1, "--init", "--advertise", farthest)
        else:
            self.url = self.start_cluster("node", NODE_PORTS)
        self.servers.retry(lambda: run(self.program, "format", self.url, "vol", *flags))

    def mount_control(self, *options: str) -> Path:
        measured, self.url = self.url, self.start_cluster("control", CONTROL_PORTS)
        flags = ["--storage", "file", "--bucket", str(Path("control-bucket").absolute())]
        if self.always_encrypts or self.conditions.encrypt:
            flags += self.prepare_encryption()
        self.servers.retry(lambda: run(self.program, "format", self.url, "vol", *flags))
        point = self.mount(*options)
        self.url = measured
        return point

    def start_cluster(self, name: str, ports: dict[int, int]) -> str:
        used = list(ports.values())[: self.conditions.nodes]
        flags, metrics = self.conditions.node_flags, self.group == "flood" and name == "node"
        cluster = Cluster(self.program, name, used, flags, self.servers, metrics)
        cluster.form()
        return cluster.url

    def mount_arguments(self) -> list[str]:
        return [*self.conditions.mount_flags, self.url, "vol"]

    def set_quota(self, mount: Path, name: str) -> None:
        run(self.program, "quota", "set", mount / name, "--capacity", "100G")


class Encrypted(Heliofs):
    always_encrypts = True


class Deferred(Heliofs):
    def mount_arguments(self) -> list[str]:
        return ["--deferred", *super().mount_arguments()]


class EtcdCluster:
    """Starts etcd with its default options, and waits for a leader."""

    def __init__(self, program: str, nodes: int, servers: Servers) -> None:
        self.ports = list(NODE_PORTS.values())[:nodes]
        peers = {node: f"http://127.0.0.1:{CONTROL_PORTS[node]}" for node in range(1, nodes + 1)}
        cluster = ",".join(f"node-{node}={url}" for node, url in peers.items())
        for node, peer in peers.items():
            name, url = f"node-{node}", f"http://127.0.0.1:{NODE_PORTS[node]}"
            flags = ["--listen-client-urls", url, "--advertise-client-urls", url]
            flags += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            flags += ["--name", name, "--initial-cluster", cluster]
            servers.start(name, program, *flags)
        servers.retry(self.leader)

    def leader(self) -> str:
        for port in self.ports:
            if "\netcd_server_is_leader 1\n" in fetch(port, "/metrics"):
                return f"127.0.0.1:{port}"
        raise Failure("etcd has no leader")


class Etcd(System):
    """The peer for the rate of commits."""

    def start(self) -> None:
        self.cluster = EtcdCluster(self.program, self.conditions.nodes, self.servers)


class JuiceFS(Distributed):
    def set_distance(self, round_trip_ms: int) -> None:
        self.url = f"redis://127.0.0.1:{FAR_PORTS[round_trip_ms]}/1"

    def prepare_encryption(self) -> list[str]:
        os.environ["JFS_RSA_PASSPHRASE"] = PASSPHRASE
        protection = ("-aes256", "-passout", "env:JFS_RSA_PASSPHRASE")
        run("openssl", "genrsa", *protection, "-out", "key.pem", 2048)
        return ["--encrypt-rsa-key", "key.pem"]

    def create_volume(self, flags: list[str]) -> None:
        self.start_metadata()
        self.servers.retry(lambda: run(self.program, "format", *flags, self.url, "vol"))

    def start_metadata(self) -> None:
        self.set_distance(FAR_ROUND_TRIP_MS if self.group == "far" else 0)
        juicefs.start_redis(self.servers, META_PORT)

    def mount_arguments(self) -> list[str]:
        # These flags only turn off background work.
        return ["--no-usage-report", "--no-agent", "--backup-meta", "0", self.url]

    def set_quota(self, mount: Path, name: str) -> None:
        run(self.program, "quota", "set", self.url, "--path", f"/{name}", "--capacity", 100)


class Tuned(JuiceFS):
    """JuiceFS with options that give up close-to-open consistency and make fsync local."""

    CACHES = ("open", "attr", "entry", "dir-entry", "negative-entry")

    def mount_arguments(self) -> list[str]:
        caches = [f"--{name}-cache=60" for name in self.CACHES]
        return ["--writeback", *caches, *super().mount_arguments()]

    def pause(self) -> None:
        super().pause()
        # Another mount cannot read data that is only staged.
        self.servers.retry(lambda: expect("the list of staged blocks", self.staged(), []))

    def staged(self) -> list[str]:
        tops = Path.cwd().glob("*.cache/*/rawstaging")
        return [name for top in tops for _, _, names in os.walk(top) for name in names]


class Replicated(Tuned):
    """Tuned JuiceFS with its metadata in etcd, which has as many nodes as heliofs."""

    def start_metadata(self) -> None:
        cluster = EtcdCluster(str(ETCD), self.conditions.nodes, self.servers)
        # Any other node would forward each request to the leader.
        self.url = f"etcd://{cluster.leader()}/vol"


class Null(System):
    """The FUSE server of benches/src/null.rs, which does almost nothing."""

    READ_AHEAD_KIB = 4096

    def start(self) -> None:
        super().start()
        # The time that grep takes depends on the content.
        self.keeps_data = self.group in ("tree", "far")
        self.server = self.servers.start("null", self.program, "null", *self.flags())

    def flags(self) -> list[str]:
        return ["--keep-data"] if self.keeps_data else []

    def serve(self, point: Path, options: tuple[str, ...]) -> int:
        assert self.server.stdin
        point.mkdir()
        self.server.stdin.write(bytes(point) + b"\n")
        self.server.stdin.flush()
        mounts.wait_until_mounted(self.servers, point)
        return self.server.pid

    def mount(self, *options: str) -> Path:
        point = super().mount(*options)
        # The kernel's default of 128 KiB would make this server slower than a real one can be.
        device = point.stat().st_dev
        setting = Path(f"/sys/class/bdi/{os.major(device)}:{os.minor(device)}/read_ahead_kb")
        setting.write_text(str(self.READ_AHEAD_KIB))
        return point


class Verifying(Null):
    """The null server, but it reads from a cached local file and computes a checksum."""

    # As large as the largest file that the workloads read.
    CACHE_BYTES = 1024 * MIB

    def flags(self) -> list[str]:
        cache = Path("cache").absolute()
        write(cache, self.CACHE_BYTES)
        return ["--verify", str(cache)]


class Streaming(Null):
    """The null server, while a plain HTTP client moves each row's data to or from the bucket.

    Neither waits for the other, and nothing is verified or cached. They only share the cores.
    """

    def start(self) -> None:
        super().start()
        self.rows = {row.label: row for row in ROWS if row.group == self.group}
        command = [sys.executable, "-m", f"{__package__}.transfer", str(BUCKET_PORT)]
        self.client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        largest = max(row.download_mib for row in self.rows.values())
        self.during(f"PUT stored {largest}", lambda: None)

    def during(self, transfer: str, work: Callable[[], T]) -> T:
        """Returns when both the transfer and the work are done."""
        assert self.client.stdin and self.client.stdout
        self.client.stdin.write(f"{transfer}\n".encode())
        self.client.stdin.flush()
        result = work()
        expect(f"the response to {transfer}", self.client.stdout.readline(), b"\n")
        return result

    def measure(self, label: str, work: Callable[[], T]) -> T:
        row = self.rows[label]
        if row.upload_mib:
            transfer = f"PUT new{len(self.samples)} {row.upload_mib}"
        elif row.download_mib:
            transfer = f"GET stored {row.download_mib}"
        else:
            return work()
        return super().measure(label, lambda: self.during(transfer, work))


class Local(System):
    """A directory of the local file system. All mounts are the same, so no cache is ever cold."""

    def mount(self, *options: str) -> Path:
        directory = Path("local").absolute()
        directory.mkdir(exist_ok=True)
        return directory

    def unmount(self, point: Path) -> None:
        """Nothing is mounted."""


BY_NAME: dict[str, type[System]] = {
    "heliofs": Heliofs,
    "other": Heliofs,
    "encrypted": Encrypted,
    "deferred": Deferred,
    "etcd": Etcd,
    "juicefs": JuiceFS,
    "tuned": Tuned,
    "replicated": Replicated,
    "null": Null,
    "verifying": Verifying,
    "streaming": Streaming,
    "local": Local,
}
