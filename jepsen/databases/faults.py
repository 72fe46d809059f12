"""Ends sessions and fills quotas. The other faults are those of the differential workload."""

import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from differential.cluster import Cluster
from launcher.processes import PATIENCE, Failure, run, wait_for

# A shorter timeout would end sessions during an election.
SESSION_TIMEOUT = "6s"
# No run comes near this limit.
AMPLE = "100G"


class Operator:
    def __init__(self, program: str, cluster: Cluster) -> None:
        self._program, self._cluster = program, cluster
        self._volume = f"{cluster.url}/vol"

    def _sessions(self) -> dict[str, str | None]:
        """The mount point of each session, which a new leader may not know yet."""
        command = (self._program, "status", self._volume, "--json")
        # Its exit status also reports problems such as a silent mount.
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=PATIENCE, check=False
        )
        try:
            status = json.loads(done.stdout)
            if status["leader"] is not None and status["volumes"]:
                return {it["session"]: it["mount_point"] for it in status["mounts"]}
        except (json.JSONDecodeError, KeyError):
            pass
        raise Failure(f"`heliofs status` lists no sessions: {done.stderr.strip()}")

    def _sessions_of(self, host: str) -> list[str]:
        point = os.path.abspath(self._cluster.mounts[host].path)
        return wait_for(
            f"a session of mount {host}",
            lambda: [session for session, it in self._sessions().items() if it == point],
        )

    def evict(self, host: str) -> None:
        command = (self._program, "evict", self._volume, "--yes", "--json")
        wait_for(f"the eviction of mount {host}", lambda: run(*command, *self._sessions_of(host)))

    @contextmanager
    def expired(self, hosts: Sequence[str]) -> Iterator[None]:
        """Freezes the mounts, and enters the block once their sessions have timed out."""
        sessions = {it for host in hosts for it in self._sessions_of(host)}
        with ExitStack() as stack:
            for host in hosts:
                stack.enter_context(self._cluster.mounts[host].frozen())
            wait_for("the sessions to time out", lambda: sessions.isdisjoint(self._sessions()))
            yield

    def _quota(self, *arguments: str) -> Any:
        command = (self._program, "quota", *arguments, "--json")
        return json.loads(wait_for("a quota command", lambda: run(*command)))

    def limit(self, directory: str, capacity: str = AMPLE) -> None:
        self._quota("set", self._volume, "--path", f"/{directory}", "--capacity", capacity)

    def fill(self, free_kib: int) -> None:
        """Lowers each quota that has finished counting, so that it leaves at most this much."""
        for quota in self._quota("list", self._volume):
            kib = quota["used_bytes"] // 1024 + free_kib
            if quota["state"] == "ready" and kib * 1024 < quota["capacity"]:
                self.limit(quota["name"].lstrip("/"), f"{max(1, kib)}K")
