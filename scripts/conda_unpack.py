"""Unpacks packages from conda-forge that are pinned by checksum, for `scripts/rocksdb`.

Usage: conda_unpack.py DIRECTORY SUBDIR/FILE=SHA256…
"""

import asyncio
import hashlib
import importlib
import os
import signal
import sys
from pathlib import Path

# A firewall may drop the request without a response, and the caller has another way.
DOWNLOAD_SECONDS = 180


async def unpack(directory: Path, pins: list[str]) -> None:
    """Downloads each package, and unpacks it only if its checksum matches."""
    # `scripts/setup` installs it on demand, so the type checker cannot rely on finding it.
    rattler = importlib.import_module("rattler")
    packages = importlib.import_module("rattler.package_streaming")
    channel = rattler.Channel(os.environ.get("HELIOFS_CONDA_FORGE") or "conda-forge")
    directory.mkdir()
    for pin in pins:
        name, expected = pin.split("=")
        archive = directory / Path(name).name
        download = packages.download_to_path(rattler.Client(), channel.base_url + name, archive)
        await asyncio.wait_for(download, DOWNLOAD_SECONDS)
        found = hashlib.sha256(archive.read_bytes()).hexdigest()
        if found != expected:
            raise ValueError(f"{name} has the checksum {found} instead of {expected}")
        packages.extract(archive, directory / archive.stem)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    status = 0
    try:
        asyncio.run(unpack(Path(sys.argv[1]), sys.argv[2:]))
    except Exception as error:  # noqa: BLE001 (rattler's errors have no common base class)
        print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
        status = 1
    # A thread of rattler may still call into Python, which aborts if it is shutting down by then.
    os._exit(status)
