"""Ages a volume with a backup and a mirror, and compares it with a fresh copy."""

import hashlib
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

from fleet.cluster import Cluster
from launcher.processes import Failure, run, until
from launcher.usage import memory_mib

from . import programs
from .site import Mount, mounted

MIB = 1 << 20
SNAPSHOTS = 8
RESTART_EVERY = 5
# Each of these would otherwise take days to fill, and hide whether anything else grows.
NODE_CONFIG = """
[log]
entries_min = 500
entries_max = 1000
[cache]
block_cache = "8M"
write_buffer = "1M"
log_cache = "1M"
"""
RETENTION = ("--backup-retention", "10s", "--deletion-grace", "2s")
# The figures that must not grow by more than half with ten times the history.
LASTING = ("objects", "cold GETs", "stored MiB", "node memory MiB", "node disk MiB")
LIMITS = (
    ("objects", 3, "objects of a fresh copy"),
    ("cold GETs", 3, "cold GETs of a fresh copy"),
    ("stored MiB", 2, "unique live MiB"),
    ("replica MiB", 2, "unique live MiB"),
)


def files(top: Path) -> Iterator[Path]:
    return (path for path in sorted(top.rglob("*")) if path.is_file())


def objects(bucket: str) -> list[int]:
    """The sizes of the segments. The backup and the markers have names with a dot."""
    return [it.stat().st_size for it in Path(bucket).glob("[0-9a-f][0-9a-f]/*")]


def unique_bytes(top: Path) -> int:
    """All data is random, so equal blocks are shared ones."""
    blocks: dict[bytes, int] = {}
    for path in files(top):
        content = path.read_bytes()
        for offset in range(0, len(content), 4096):
            block = content[offset : offset + 4096]
            blocks[hashlib.sha256(block).digest()] = len(block)
    return sum(blocks.values())


class History:
    def __init__(self, program: str) -> None:
        self._program, self._random, self._rounds = program, Random(1), 0
        self._source = Cluster(program, "source", 7000, NODE_CONFIG)
        self._url = f"helio://{self._source.address(1)}/vol"
        self._format("vol", *RETENTION)
        mirror_of = f'[mirror]\nof = "{self._url}"\n'
        mirror = Cluster(program, "mirror", 7100, NODE_CONFIG + mirror_of)
        self._mirror = f"helio://{mirror.address(1)}/vol"
        replica = ("--storage", "file", "--bucket", Path("replica").absolute())
        mirror.servers.retry(lambda: run(program, "mirror", "bucket", self._mirror, *replica))
        # It copies objects to the replica bucket, and deletes them there.
        Mount(program, self._mirror)
        self._mount = Mount(program, self._url, "--compact-interval", "1s")
        self._data = self._mount.path / "data"
        programs.populate(self._data, self._random)
        self._compacted_by_command = 0

    def _format(self, name: str, *flags: str) -> str:
        cluster = f"helio://{self._source.address(1)}"
        bucket = ("--storage", "file", "--bucket", Path("bucket").absolute())
        run(self._program, "format", cluster, name, *bucket, *flags)
        return f"{cluster}/{name}"

    def age(self, rounds: int) -> None:
        while self._rounds < rounds:
            self._rounds += 1
            programs.work(self._data, self._random, self._rounds)
            with mounted(self._program, self._url) as client:
                for _ in range(5):
                    number = self._random.randrange(programs.SOURCE_FILES)
                    programs.save_source(client.path / "data", self._random, number)
            run(self._program, "snapshot", "create", self._data, "--name", self._rounds)
            if self._rounds > SNAPSHOTS:
                run(self._program, "snapshot", "rm", self._url, self._rounds - SNAPSHOTS)
            if self._rounds % RESTART_EVERY == 2:
                self._source.kill(1)
                self._source.start(1)
                self._source.leader()

    def _maintain(self) -> None:
        # The cluster would keep data for such a session until it expires.
        sessions = self._source.command("status", self._url)["mounts"]
        if absent := [it for it in sessions if not it["connected"] and it["silent_ms"] > 1000]:
            print(f"clients have not ended or resumed their sessions: {absent}", file=sys.stderr)
        self._compacted_by_command += self._source.command("compact", self._url)["written_bytes"]

        def is_clean(url: str, bucket: str) -> bool:
            (volume,) = self._source.command("status", url)["volumes"]
            return not volume["deletions_waiting"] and len(objects(bucket)) == volume["segments"]

        def are_clean() -> bool:
            run(self._program, "gc", self._url, "--delete")
            return is_clean(self._url, "bucket/vol") and is_clean(self._mirror, "replica/vol")

        until(are_clean, "the retention to end", 180, every=2)
        run(self._program, "raft", "compact", f"helio://{self._source.address(1)}")

    def _read_cold(self, url: str) -> tuple[float, bytes]:
        """The GETs for reading the live files, and their digest."""
        with mounted(self._program, url) as mount:
            digest = hashlib.sha256()
            for path in files(mount.path / "data"):
                digest.update(path.read_bytes())
            return mount.metric("blockstore_gets_total"), digest.digest()

    def measure(self) -> dict[str, float]:
        self._maintain()
        node_disk = sum(it.stat().st_blocks * 512 for it in files(self._source.data_dir(1)))
        node_memory = memory_mib(self._source.nodes[1].pid, "VmRSS")
        name = f"fresh-{self._rounds}"
        fresh = self._format(name, "--no-backup")
        with mounted(self._program, fresh) as mount:
            run("cp", "-a", self._data, mount.path)
        (gets, digest), (fresh_gets, fresh_digest) = map(self._read_cold, (self._url, fresh))
        if not digest == fresh_digest == self._read_cold(self._mirror)[1]:
            raise Failure("the volume, its mirror and its copy differ")
        run(self._program, "fsck", self._url, "--level", "data")
        run(self._program, "backup", "verify", self._url)
        compacted = self._mount.metric("fuse_compacted_bytes_total")
        uploaded = self._mount.metric("blockstore_put_bytes_total") - compacted
        return {
            "objects": len(objects("bucket/vol")),
            "objects of a fresh copy": len(objects(f"bucket/{name}")),
            "cold GETs": gets,
            "cold GETs of a fresh copy": fresh_gets,
            "stored MiB": sum(objects("bucket/vol")) / MIB,
            "replica MiB": sum(objects("replica/vol")) / MIB,
            "unique live MiB": unique_bytes(self._mount.path) / MIB,
            "node memory MiB": node_memory,
            "node disk MiB": node_disk / MIB,
            "rewritten per uploaded byte": (compacted + self._compacted_by_command) / uploaded,
        }


def missed(short: dict[str, float], long: dict[str, float]) -> Iterator[str]:
    for figures in (short, long):
        for name, factor, other in LIMITS:
            if figures[name] > factor * figures[other]:
                yield f"{name} is more than {factor} times {other}"
    for name in LASTING:
        if long[name] > 1.5 * short[name]:
            yield f"{name} has grown by more than half"


def main(program: str, rounds: int) -> int:
    history = History(program)
    history.age(rounds)
    short = history.measure()
    history.age(10 * rounds)
    long = history.measure()
    print(f"| After maintenance | {rounds} rounds | {10 * rounds} rounds |\n|---|--:|--:|")
    for name in short:
        print(f"| {name} | {short[name]:.3g} | {long[name]:.3g} |")
    failures = sorted(set(missed(short, long)))
    for failure in failures:
        print(f"missed: {failure}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], int(sys.argv[2])))
