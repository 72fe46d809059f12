"""The settings of a run, and the sizes that follow from its scale."""

from dataclasses import dataclass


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

    def scaled(self, full_size: int, least: int = 1) -> int:
        return max(least, round(full_size * self.scale))

    @property
    def clients(self) -> int:
        return self.scaled(1000, least=10)
