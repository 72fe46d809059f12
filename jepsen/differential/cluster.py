"""The metadata nodes and the mounts, and the faults that they suffer.

It runs in the lab of the operator histories, which provides the token and a private network, and
ends all processes and mounts.
"""

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

from launcher import cluster
from launcher.processes import Failure, run, start, wait_for

PORTS = (7001, 7002, 7003)
# An emulated machine would miss the default deadlines.
TIMERS = ("--heartbeat", "300ms", "--election-min", "1s", "--election-max", "2s")
# This mount has its own PID namespace, like a pod, so all of its callers have PID 0.
CONTAINED = "b"
OWN_MOUNTS = "/proc/self/ns/mnt"
# In seconds. A silent mount loses its delegations after 10, and its session and locks after 30.
SILENCE = 11
# All processes share loopback, so the packet filter recognizes a mount by its group.
GROUPS = {"a": 7101, "b": 7102, "c": 7103, "d": 7104}
# The manual tells the operator to try again after these.
BUSY = ("waiting for a file lock", "did not finish in time")


def revocations() -> list[float]:
    """When a leader revoked the delegations of a silent mount, on the monotonic clock."""
    logs = (it.read_text(errors="replace") for it in Path().glob("*.log"))
    lines = (it for log in logs for it in log.splitlines() if "no longer wait for its leases" in it)
    offset = time.time() - time.monotonic()
    return [datetime.fromisoformat(it.split()[0]).timestamp() - offset for it in lines]


def contained(command: Sequence[str], own_pids: bool) -> list[str]:
    """The command as in a container, with a mount namespace and a /run of its own."""
    pids = ["--pid", "--fork", "--mount-proc"] if own_pids else []
    unshare = ["unshare", "--mount", "--propagation=unchanged", *pids]
    return [*unshare, "sh", "-c", 'mount -t tmpfs run /run && "$@"; exit', "-", *command]


class Mount:
    """Programs use it at `path`. It is mounted at `point` by `process` or one of its children."""

    def __init__(
        self, program: str, host: str, point: str, process: "subprocess.Popen[bytes]"
    ) -> None:
        self._program, self._host, self._point, self._process = program, host, point, process
        self.path = f"{host}/mnt"

    def _beside(self, *command: str) -> str:
        """Runs a command in the mount's namespaces."""
        spaces = f"/proc/{self._process.pid}/ns"
        if os.path.exists(f"{spaces}/mnt") and os.path.samefile(f"{spaces}/mnt", OWN_MOUNTS):
            return run(*command)
        return run("nsenter", f"--mount={spaces}/mnt", f"--pid={spaces}/pid_for_children", *command)

    def worker(self, other_than: int = 0) -> int:
        """Waits until a worker serves, and returns its PID in the mount's namespace."""

        def registered() -> int | None:
            if self._process.poll() is not None:
                raise Failure(f"mount {self._host} has exited; see {self._host}.log")
            notes = Path(f"/proc/{self._process.pid}/root/run/heliofs")
            for file in (*notes.glob("*.json"), *notes.glob("*.subdir")):
                try:
                    state = json.loads(file.read_text())
                except (FileNotFoundError, json.JSONDecodeError):
                    continue
                if self._point in state.values() and state["worker_pid"] != other_than:
                    return int(state["worker_pid"])
            return None

        return wait_for(f"a worker of mount {self._host}", registered, despite=())

    def upgrade(self) -> None:
        before = self.worker()
        command = (self._program, "upgrade", self._point, "--json", "--timeout", "180s")
        wait_for("an upgrade", lambda: self._beside(*command), despite=BUSY)
        self.worker(other_than=before)

    def losses(self) -> str:
        return self._beside(self._program, "losses", self._point)

    def clear_losses(self, directory: str) -> None:
        command = (self._program, "losses", f"{self._point}/{directory}", "--clear", "--json")
        wait_for("the losses to be cleared", lambda: self._beside(*command))

    def crash(self) -> None:
        before = self.worker()
        self._beside("sh", "-c", f"kill -KILL {before}")
        self.worker(other_than=before)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """The caller must have no file open on the mount, because a fork would wait for it."""
        worker = self.worker()
        self._beside("sh", "-c", f"kill -STOP {worker}")
        try:
            yield
        finally:
            self._beside("sh", "-c", f"kill -CONT {worker}")

    def freeze(self) -> None:
        with self.frozen():
            time.sleep(SILENCE)

    def partition(self) -> None:
        """Drops every packet that the mount sends. It must have its own group."""
        hook = "type filter hook output priority 0"
        rule = f"meta skgid {GROUPS[self._host]} counter drop"
        run("nft", f"add table inet cut; add chain inet cut out {{ {hook}; }}")
        run("nft", f"add rule inet cut out {rule}")
        time.sleep(SILENCE)
        counted = run("nft", "list table inet cut")
        run("nft", "delete table inet cut")
        if "packets 0 " in counted:
            raise Failure(f"the partition of mount {self._host} dropped nothing")

    def kill(self) -> None:
        """Kills the keeper, and thereby the worker. The mount must not be in a container."""
        self._process.kill()
        self._process.wait()
        run("umount", "--lazy", "--no-canonicalize", "--internal-only", self._point)
        # `worker` would take its state file for that of a later mount at the same place.
        for file in Path("/run/heliofs").glob(f"{self._process.pid}.*"):
            file.unlink(missing_ok=True)


def mount_directly(
    program: str, url: str, host: str, flags: Sequence[str], own_group: bool = False
) -> Mount:
    point = os.path.abspath(f"{host}/mnt")
    os.makedirs(point, exist_ok=True)
    command = [program, "mount", url, "vol", point, *flags]
    command += ["--cache-dir", os.path.abspath(f"{host}/cache")]
    if own_group:
        command = ["setpriv", f"--regid={GROUPS[host]}", "--keep-groups", *command]
    if host == CONTAINED:
        run("mount", "--bind", "--make-shared", host, host)
        command = contained(command, own_pids=True)
    return Mount(program, host, point, start(host, *command))


Attach = Callable[[str, str, str, Sequence[str]], Mount]


class Cluster(cluster.Cluster):
    def __init__(
        self,
        program: str,
        nodes: int,
        hosts: Sequence[str],
        mount_flags: Sequence[str],
        encrypt: bool,
        attach: Attach,
        node_flags: Sequence[str] = (),
        s3_url: str | None = None,
    ) -> None:
        """Without `s3_url`, the bucket is a directory."""
        super().__init__(program, "node", PORTS[:nodes], [*TIMERS, *node_flags])
        self.form()
        flags = ["--storage", "file", "--bucket", os.path.abspath("bucket")]
        if s3_url:
            flags = ["--storage", "s3", "--bucket", s3_url]
        if encrypt:
            os.environ["HELIOFS_PASSPHRASE"] = "a passphrase for tests"
            flags.append("--encrypt")
        run(program, "format", self.url, "vol", *flags)
        self._attach, self._mount_flags = attach, mount_flags
        self.mounts = {host: self._mount(host) for host in hosts}
        for mount in self.mounts.values():
            mount.worker()

    def _mount(self, host: str) -> Mount:
        return self._attach(self.program, self.url, host, self._mount_flags)

    def add_mount(self, host: str) -> Mount:
        self.mounts[host] = self._mount(host)
        self.mounts[host].worker()
        return self.mounts[host]

    def kill_mount(self, host: str) -> None:
        self.mounts[host].kill()
        self.add_mount(host)

    def kill_leader(self) -> None:
        node = self.leader()
        self.kill(node)
        wait_for("another leader", lambda: self.leader() != node)
        self.start(node, *["--init"] * (node == 1))
        self.status(node)
