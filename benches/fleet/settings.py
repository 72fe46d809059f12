"""The settings of a run, and the sizes that follow from its scale."""

from dataclasses import dataclass

# What the clients offer by default. benches/README.md describes each entry.
LOAD: dict[str, float] = {
    "step_seconds": 15,
    "probe_seconds": 0.2,
    "snapshot_seconds": 1,
    # A client keeps its reservation for one to two seconds after a line.
    "library_log_seconds": 1.5,
    "mount_log_seconds": 0.5,
    "busy_share": 1,
}


@dataclass(frozen=True)
class Settings:
    heliofs: str
    client_program: str
    scale: float
    mounts: int
    seed: int
    rows: list[str]
    files: int
    # The directory that keeps generated volumes, or empty.
    keep: str
    load: dict[str, float]
    # The text of the nodes' configuration file.
    node_config: str

    def busy(self, clients: int) -> int:
        """How many of these clients work at a time, in the rows that have no think time."""
        return max(1, round(clients * min(1, self.load["busy_share"])))

    def scaled(self, full_size: int, least: int = 1) -> int:
        return max(least, round(full_size * self.scale))

    @property
    def clients(self) -> int:
        return self.scaled(1000, least=10)
