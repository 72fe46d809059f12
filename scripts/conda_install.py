"""Installs packages from conda-forge into a directory, for `scripts/setup`.

Usage: conda_install.py PREFIX CACHE SPEC…

It uses rattler, the conda project's client on PyPI, because Debian has no conda client.
"""

import asyncio
import importlib
import os
import sys
from pathlib import Path


async def install(prefix: Path, cache: Path, specs: list[str]) -> None:
    """Solves `specs` for this machine and links the packages into `prefix`."""
    # `scripts/setup` installs it on demand, so the type checker cannot rely on finding it.
    rattler = importlib.import_module("rattler")
    records = await rattler.solve(
        ["conda-forge"],
        specs,
        gateway=rattler.Gateway(cache_dir=cache / "repodata"),
        virtual_packages=rattler.VirtualPackage.detect(),
    )
    await rattler.install(records, prefix, cache_dir=cache / "packages", show_progress=False)


if __name__ == "__main__":
    asyncio.run(install(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:]))
    # A thread of rattler may still call into Python, which aborts if it is shutting down by then.
    sys.stdout.flush()
    os._exit(0)
