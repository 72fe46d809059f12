"""Sets up both regions, upgrades them and collects the evidence. This runs in a sandbox."""

import os
import shutil
import sys
from pathlib import Path

from launcher import mounts, s3
from launcher.cluster import Cluster
from launcher.processes import Failure, Servers, run, wait_for

from .checker import Evidence, Process, violations
from .load import Load, read_tree

SOURCE_S3_PORT, MIRROR_S3_PORT = 9000, 9100
FEATURE_SECONDS_MAX = 60


def install(program: str) -> str:
    """Replaces the installed program as a package does, and returns its path."""
    shutil.copy(program, "heliofs.new")
    os.rename("heliofs.new", "heliofs")
    return os.path.abspath("heliofs")


def release_in(text: str) -> str:
    """The number in `heliofs 0.3.0 (commit …)`, of which nodes report only the number."""
    return text.removeprefix("heliofs ").split()[0]


def feature_version(cluster: Cluster, volume: str = "vol") -> int:
    return int(cluster.insist("config", f"{cluster.url}/{volume}")["core_level"])


class Runner:
    def __init__(self, old: str) -> None:
        """Starts everything from the old program, with the default settings."""
        self.program, self.servers, self.evidence = install(old), Servers(), Evidence()
        self.bucket = f"{s3.start_seaweedfs(self.servers, SOURCE_S3_PORT)}/source"
        replica = f"{s3.start_seaweedfs(self.servers, MIRROR_S3_PORT)}/replica"
        self.source = Cluster(self.program, "source", (7001, 7002, 7003), (), self.servers)
        self.source.form()
        self.format("vol")
        follows = ("--mirror-of", self.source.url)
        self.mirror = Cluster(self.program, "mirror", (7101, 7102, 7103), follows, self.servers)
        self.mirror.form()
        self.mirror.insist("mirror", "wait", self.mirror.volume, "0:1")
        run(self.program, "mirror", "bucket", self.mirror.volume, "--bucket", replica)
        self.start_worker()
        self.regions = (self.source, self.mirror)
        self.mounts: dict[Path, Cluster] = {}
        near = self.mount("first", self.source), self.mount("second", self.source)
        self.load = Load(self.evidence, *near, self.mount("distant", self.mirror))
        self.replicate()
        self.evidence.features_before = self.feature_versions()

    def format(self, name: str) -> None:
        run(self.program, "format", self.source.url, name, "--storage=s3", "--bucket", self.bucket)

    def start_worker(self) -> None:
        self.servers.start("worker", self.program, "mirror", "worker", self.mirror.volume)

    def mount(self, name: str, cluster: Cluster) -> Path:
        point = Path(name).absolute()
        mounts.mount(self.servers, self.program, [cluster.volume], point)
        self.mounts[point] = cluster
        return point

    def replicate(self) -> None:
        """Waits until the mirror and its bucket have everything that the source has committed."""
        token = self.source.command("mirror", "token", self.source.volume)["token"]
        run(self.program, "mirror", "wait", self.mirror.volume, token, "--data")

    def feature_versions(self) -> dict[str, int]:
        return {it.name: feature_version(it) for it in self.regions}

    def passed(self, step: str) -> None:
        self.load.advance()
        self.servers.check()
        seconds, program = max(self.load.durations)
        self.load.durations.clear()
        print(f"    {step}; the slowest round took {seconds:.1f} s ({program})")

    def upgrade(self, new: str) -> None:
        self.load.start()
        self.passed("the load runs on the old release")
        install(new)
        for cluster in self.regions:
            waiting = set(cluster.nodes)
            while waiting:
                node = min(waiting - {cluster.leader()} or waiting)
                waiting.remove(node)
                self.servers.stop(f"{cluster.name}-{node}")
                cluster.start(node)
                cluster.status(node)
                cluster.catch_up()
                self.passed(f"node {node} of the {cluster.name} is upgraded")
        self.servers.stop("worker")
        self.start_worker()
        self.await_feature_versions()
        self.passed("the old mounts work at the new feature version")
        upgraded = self.source.command("upgrade", "--all")["upgraded"]
        self.passed("the mounts are upgraded")
        self.examine_processes({it["mount_point"]: it["worker_pid"] for it in upgraded})
        self.load.stop()

    def await_feature_versions(self) -> None:
        def have_risen() -> bool:
            before, now = self.evidence.features_before, self.feature_versions()
            return all(now[region] > before[region] for region in now)

        wait_for("the feature version to rise", have_risen, FEATURE_SECONDS_MAX)

    def examine_processes(self, workers: dict[str, int]) -> None:
        def record(name: str, build: str | None, pid: int | None) -> None:
            is_new = pid is not None and os.path.samefile(f"/proc/{pid}/exe", self.program)
            self.evidence.processes.append(Process(name, build and release_in(build), is_new))

        for cluster in self.regions:
            status = cluster.insist("status", cluster.volume)
            builds = {it["node"]: it.get("build") for it in status["nodes"]}
            for node, process in cluster.nodes.items():
                record(f"node {node} of the {cluster.name}", builds.get(node), process.pid)
            builds = {it["mount_point"]: it["build"] for it in status["mounts"]}
            for point in (str(it) for it, region in self.mounts.items() if region is cluster):
                record(f"the mount {point}", builds.get(point), workers.get(point))

    def read_everything(self, point: Path) -> None:
        self.evidence.trees.setdefault(self.mounts[point].name, {})[point.name] = read_tree(point)

    def verify(self) -> None:
        self.replicate()
        self.mount("fresh", self.source)
        for point in list(self.mounts):
            self.read_everything(point)
            mounts.unmount(self.servers, point)
        self.replicate()
        for cluster in self.regions:
            run(self.program, "fsck", cluster.volume, "--level", "data")
        run(self.program, "mirror", "verify", self.mirror.volume)
        self.evidence.features_after = self.feature_versions()
        self.format("new")
        self.evidence.newest_features = feature_version(self.source, "new")
        # Otherwise the mirror's reads could fall back to the source bucket.
        self.servers.kill(f"s3-{SOURCE_S3_PORT}")
        self.read_everything(self.mount("fresh-distant", self.mirror))
        self.servers.check()


def main(old: str, new: str) -> None:
    versions = [run(it, "--version").strip() for it in (old, new)]
    print(f"upgrading from {versions[0]} to {versions[1]}")
    runner = Runner(old)
    runner.upgrade(new)
    runner.verify()
    found = runner.evidence
    if wrong := violations(found, release_in(versions[1])):
        raise Failure("\n".join(wrong))
    print(
        f"passed: {len(found.acknowledged)} files, {len(found.reads)} reads under load, feature "
        f"version {found.features_before['source']} to {found.features_after['source']}"
    )


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
