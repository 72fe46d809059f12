"""Sends requests to clients in other processes. benches/src/clients.rs defines the protocol."""

import json
import queue
import subprocess
import threading
import zlib
from typing import Any

from comparison.content import expect
from launcher.processes import Failure

# Three session timeouts, because the lock of a dead client takes one.
RESPONSE_SECONDS_MAX = 90


class Host:
    """A process that runs clients."""

    def __init__(self, name: str, *command: str) -> None:
        self.name = name
        with open(f"{name}.log", "ab") as log:
            pipe = subprocess.PIPE
            self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log)
        self.clients: list[Client] = []
        self.sending = threading.Lock()
        threading.Thread(target=self.receive, daemon=True).start()

    def send(self, client: int, words: tuple[str, ...]) -> None:
        assert self.process.stdin
        with self.sending:
            self.process.stdin.write(f"{json.dumps({'client': client, 'words': words})}\n".encode())
            self.process.stdin.flush()

    def receive(self) -> None:
        assert self.process.stdout
        for response in map(json.loads, self.process.stdout):
            self.clients[response["client"]].responses.put(response)
        for client in self.clients:
            client.responses.put({"error": f"its process has exited; see {self.name}.log"})


class Client:
    """A library client or a mount. Only one thread at a time may use it."""

    def __init__(self, host: Host, pid: int) -> None:
        """`pid` is the process that has the session."""
        self.host, self.pid, self.number = host, pid, len(host.clients)
        self.name = f"{host.name}.{self.number}"
        self.responses: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self.is_dead = False
        host.clients.append(self)

    def call(self, *words: str) -> Any:
        what = f"{self.name}: {' '.join(words[:2])}"
        if self.is_dead:
            raise Failure(f"{what}: the client has stopped responding")
        self.host.send(self.number, words)
        try:
            response = self.responses.get(timeout=RESPONSE_SECONDS_MAX)
        except queue.Empty:
            self.is_dead = True
            raise Failure(f"{what}: no response within {RESPONSE_SECONDS_MAX} s") from None
        if "error" in response:
            raise Failure(f"{what}: {response['error']}")
        return response["value"]

    def verify(self, path: str, data: bytes) -> None:
        expect(f"the CRC of {path} at {self.name}", self.call("crc32", path), zlib.crc32(data))
