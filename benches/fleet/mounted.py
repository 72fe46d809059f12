"""Serves the requests of benches/src/clients.rs with system calls on FUSE mounts.

This is a process of its own, so that a mount that hangs cannot block the benchmark.
"""

import fcntl
import json
import os
import sys
import threading
import zlib
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

OUTPUT = threading.Lock()


class Client:
    root: Path
    locked: int

    def perform(self, words: list[str]) -> object:
        match words:
            case ["connect", point]:
                self.root = Path(point)
            case ["disconnect"]:
                del self.root
            case ["mkdir", path]:
                (self.root / path).mkdir(parents=True, exist_ok=True)
            case ["rename", old, new]:
                (self.root / old).rename(self.root / new)
                sync((self.root / new).parent)
            case ["write", path, text]:
                (self.root / path).write_text(text)
                sync(self.root / path)
            case ["append", path, text]:
                # A logger does not sync, so its mount has to reserve space.
                with open(self.root / path, "a") as file:
                    file.write(text)
            case ["lock", path]:
                self.locked = os.open(self.root / path, os.O_RDWR | os.O_CREAT)
                fcntl.flock(self.locked, fcntl.LOCK_EX)
            case ["unlock"]:
                os.close(self.locked)
            case ["read", path]:
                return (self.root / path).read_text()
            case ["crc32", path]:
                return zlib.crc32((self.root / path).read_bytes())
            case ["count", path]:
                return len([entry.stat() for entry in os.scandir(self.root / path)])
            case _:
                raise ValueError(f"unknown request {words}")
        return None

    def respond(self, client: int, words: list[str]) -> None:
        try:
            response = {"client": client, "value": self.perform(words)}
        except (OSError, ValueError) as error:
            response = {"client": client, "error": str(error)}
        with OUTPUT:
            print(json.dumps(response), flush=True)


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def main() -> None:
    clients: dict[int, Client] = defaultdict(Client)
    with ThreadPoolExecutor(100_000) as pool:
        for request in map(json.loads, sys.stdin):
            pool.submit(clients[request["client"]].respond, **request)


if __name__ == "__main__":
    main()
