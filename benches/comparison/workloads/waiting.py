"""The group `waiting`: creates that return only when they are committed."""

from ..systems import System
from .steps import create_files


def run(system: System) -> None:
    directory = system.mount(*system.waiting_options) / "job"
    directory.mkdir()
    system.measure(
        "1,000 creates that wait for their commit", lambda: create_files(directory, "f", 1000)
    )
