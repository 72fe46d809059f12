"""A client for PostgreSQL's simple query protocol, on a Unix socket without a password."""

import socket
import struct
from collections.abc import Iterator
from io import BufferedReader

from .clients import Damaged, Failed, Rows

VERSION_3 = 3 << 16
# The SQLSTATE values data_corrupted and index_corrupted. An I/O error has a different one.
DAMAGE = ("XX001", "XX002")


def columns(message: bytes) -> Iterator[str]:
    """The values of a DataRow message. NULL becomes an empty string."""
    at = 2
    while at < len(message):
        length = max(0, struct.unpack_from("!i", message, at)[0])
        yield message[at + 4 : at + 4 + length].decode(errors="replace")
        at += 4 + length


def error_in(message: bytes) -> Exception:
    """The exception for an ErrorResponse message."""
    fields = {it[:1]: it[1:] for it in message.decode(errors="replace").split("\0")}
    kind = Damaged if fields["C"] in DAMAGE else Failed
    return kind(f"{fields['S']} {fields['C']}: {fields['M']}")


class PostgresConnection:
    def __init__(self, path: str, user: str, timeout: float | None = None) -> None:
        self._path, self._user, self._timeout = path, user, timeout
        self._link: tuple[socket.socket, BufferedReader] | None = None

    def execute(self, *statements: str) -> Rows:
        try:
            if not self._link:
                self._connect()
            return self._request(b"Q", "; ".join(statements).encode() + b"\0")
        except OSError as error:
            self.close()
            raise Failed(f"no connection: {error}") from error
        except (Failed, Damaged):
            self.close()
            raise

    def close(self) -> None:
        for it in self._link or ():
            it.close()
        self._link = None

    def _connect(self) -> None:
        link = socket.socket(socket.AF_UNIX)
        self._link = link, link.makefile("rb")
        link.settimeout(self._timeout)
        link.connect(self._path)
        names = f"user\0{self._user}\0database\0postgres\0\0"
        self._request(b"", struct.pack("!i", VERSION_3) + names.encode())

    def _request(self, kind: bytes, body: bytes) -> Rows:
        """Sends a message, and reads the responses up to ReadyForQuery."""
        assert self._link
        self._link[0].sendall(kind + struct.pack("!i", len(body) + 4) + body)
        rows: Rows = []
        while True:
            kind, length = struct.unpack("!ci", self._receive(5))
            message = self._receive(length - 4)
            if kind == b"D":
                rows.append(list(columns(message)))
            elif kind == b"E":
                raise error_in(message)
            elif kind == b"Z":
                return rows

    def _receive(self, count: int) -> bytes:
        assert self._link
        data = self._link[1].read(count)
        if len(data) < count:
            raise Failed("the server closed the connection")
        return data
