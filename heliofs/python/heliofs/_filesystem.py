"""The fsspec file system."""

from __future__ import annotations

import errno
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from glob import has_magic
from typing import IO, TYPE_CHECKING, Any, Literal, Unpack, cast, overload

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.compression import compr
from fsspec.core import get_compression

from ._clients import CLIENTS
from ._files import CompressingWriter, Reader, Writer
from ._native import Volume
from ._settings import Options, check, resolve
from ._transaction import Transaction, reject_nesting

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

Info = dict[str, Any]
Bounds = Sequence[int | None] | int | None

# Only these errors mean that nothing is there. fsspec's defaults take any error for that, so an
# outage would look like a missing checkpoint or a smaller dataset.
MISSING = (FileNotFoundError, NotADirectoryError)


class HelioFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """Files at `helio://HOST[,HOST…]/VOLUME/PATH`, or `helio://@NAME/PATH` for a saved name.

    It connects on first use in each process, so you can pickle it, inherit it through a fork and
    share it between threads. Options such as `token_file` and `tls_ca` default to the HELIOFS_*
    variables. Failures are raised as subclasses of `OSError`.
    """

    protocol = "helio"
    transaction_type = Transaction

    def __init__(self, **options: Unpack[Options]) -> None:
        check(options)
        super().__init__()
        self._options = options
        self._key = repr(sorted(options.items()))

    def _locate(self, path: str) -> tuple[Volume, str]:
        """The client of the path's volume, and the path inside that volume."""
        parts = self._strip_protocol(path).split("/")
        count = 1 if parts[0].startswith("@") else 2
        if len(parts) < count or not all(parts[:count]):
            raise OSError(
                errno.EINVAL, "write helio://HOST/VOLUME/PATH or helio://@NAME/PATH", path
            )
        volume = "/".join(parts[:count])
        client = CLIENTS.get(volume, self._key, lambda: self._connect(volume))
        return client, "/" + "/".join(parts[count:])

    def _connect(self, volume: str) -> Volume:
        try:
            return Volume(*resolve(volume, self._options))
        except MISSING as error:
            # A missing volume or token file says nothing about the file that was asked for.
            raise OSError(errno.ENODEV, error.strerror) from None

    def info(self, path: str, **kwargs: Any) -> Info:
        """The attributes of what `path` leads to. They can briefly lag behind other clients."""
        client, inner = self._locate(path)
        return {"name": self._strip_protocol(path), **client.stat(inner)}

    def _type(self, path: str, follow: bool = True) -> str | None:
        client, inner = self._locate(path)
        try:
            return str((client.stat if follow else client.lstat)(inner)["type"])
        except MISSING:
            return None

    def exists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path) is not None

    def lexists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path, follow=False) is not None

    def isdir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def created(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    @overload
    def ls(self, path: str, detail: Literal[False] = False, **kwargs: Any) -> list[str]: ...
    @overload
    def ls(self, path: str, detail: Literal[True], **kwargs: Any) -> list[Info]: ...
    def ls(self, path: str, detail: bool = False, **kwargs: Any) -> list[str] | list[Info]:
        """Lists a directory. A link to a file appears as a file, and any other as a "link"."""
        client, inner = self._locate(path)
        path = self._strip_protocol(path)
        try:
            listed = sorted(dict(client.read_dir(inner)).items())
        except NotADirectoryError:
            only = self.info(path)
            return [only] if detail else [path]
        if not detail:
            return [f"{path}/{name}" for name, _ in listed]
        entries = []
        for name, known in listed:
            # An entry may be removed during the listing.
            with suppress(*MISSING):
                info = known or client.lstat(f"{inner}/{name}")
                if info["type"] == "link":
                    info = _linked_file(client, f"{inner}/{name}") or info
                entries.append({"name": f"{path}/{name}", **info})
        return entries

    def walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: str | Callable[[OSError], object] | None = None,
        **kwargs: Any,
    ) -> Iterator[tuple[str, Any, Any]]:
        """Like `os.walk`. By default it raises every error except that of a missing directory."""
        yield from super().walk(
            path, maxdepth, topdown, on_error or _raise_unless_missing, **kwargs
        )

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        client, inner = self._locate(path)
        if create_parents:
            client.create_dir_all(os.path.dirname(inner))
        client.create_dir(inner)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        try:
            self.mkdir(path)
        except FileExistsError:
            if not (exist_ok and self.isdir(path)):
                raise

    def rmdir(self, path: str) -> None:
        client, inner = self._locate(path)
        client.remove_dir(inner)

    def rm_file(self, path: str) -> None:
        client, inner = self._locate(path)
        client.remove_file(inner)

    def rm(
        self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None
    ) -> None:
        """Removes files, and with `recursive` also directories. Links are not followed."""
        if maxdepth is not None:
            raise NotImplementedError("rm does not support maxdepth; use a glob pattern")
        for each in reversed(self._matches(path)):
            client, inner = self._locate(each)
            if recursive and client.lstat(inner)["type"] == "directory":
                client.remove_dir_all(inner)
            else:
                client.remove_file(inner)

    def _matches(self, path: str | list[str]) -> list[str]:
        """Expands patterns. The name of an existing file, such as `a[1]`, means only that file."""
        found: set[str] = set()
        for each in map(self._strip_protocol, path if isinstance(path, list | tuple) else [path]):
            found.update(
                self.expand_path(each) if has_magic(each) and not self.lexists(each) else [each]
            )
        return sorted(found)

    def mv(
        self,
        path1: str | list[str],
        path2: str | list[str],
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Renames like the `mv` command. Each rename is atomic, and stays inside one volume."""
        if maxdepth is not None:
            raise NotImplementedError("mv does not support maxdepth; use a glob pattern")
        if isinstance(path2, list):
            sources, targets = path1 if isinstance(path1, list) else [path1], path2
        else:
            sources, target = self._matches(path1), self._strip_protocol(path2)
            if sources == [target] and self.lexists(target):
                return
            if (
                sources != [self._strip_protocol(path1)]
                or str(path2).endswith("/")
                or self.isdir(target)
            ):
                targets = [f"{target}/{os.path.basename(source)}" for source in sources]
            else:
                targets = [target]
        sources, targets = self._strip_protocol(sources), self._strip_protocol(targets)
        turns = {source: turn for turn, source in enumerate(sources)}
        if any(turns.get(target, 0) > turn for turn, target in enumerate(targets)):
            raise ValueError("a target would overwrite a source before that is moved")
        if len(set(targets)) != len(sources) or len(targets) != len(sources):
            raise ValueError("each source needs a target of its own")
        for source, target in zip(sources, targets, strict=True):
            (client, old), (other, new) = self._locate(source), self._locate(target)
            if client is not other:
                raise OSError(errno.EXDEV, "cannot rename between volumes", source, None, target)
            # Without a source, the target's parents must not be created.
            client.lstat(old)
            client.rename(old, new)

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        """Copies a file. Inside a volume it shares the stored data, and is not atomic."""
        (client, source), (other, target) = self._locate(path1), self._locate(path2)
        if client.stat(source)["type"] == "directory":
            other.create_dir_all(target)
        elif client is other:
            client.copy(source, target)
        else:
            with self.open(path2, "wb") as file:
                self.get_file(path1, file)

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Callback = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **kwargs: Any,
    ) -> None:
        """Uploads a local file atomically. With the mode "create", the target must not exist."""
        if os.path.isdir(lpath):
            self.makedirs(rpath, exist_ok=True)
            return
        with open(lpath, "rb") as source, self.open(rpath, _file_mode(mode), **kwargs) as target:
            callback.set_size(os.fstat(source.fileno()).st_size)
            while data := source.read(self.blocksize):
                callback.relative_update(target.write(data))

    def symlink(self, target: str, path: str) -> None:
        """Creates a link at `path`. `target` is relative to the link or to the volume's root."""
        client, inner = self._locate(path)
        client.symlink(target, inner)

    def touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        try:
            self.pipe_file(path, b"", "overwrite" if truncate else "create")
        except FileExistsError:
            client, inner = self._locate(path)
            client.touch(inner)

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: object = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> IO[Any]:
        """Opens a file. In the modes "w" and "x", `close` publishes it atomically."""
        if mode in ("wb", "xb", "ab") and (codec := get_compression(path, compression)):
            file = super().open(path, mode, **kwargs)
            return cast("IO[Any]", CompressingWriter(compr[codec](file, mode="w"), file))
        return cast("IO[Any]", super().open(path, mode, compression=compression, **kwargs))

    def _open(
        self, path: str, mode: str = "rb", autocommit: bool = True, **kwargs: Any
    ) -> Reader | Writer:
        if mode not in ("rb", "wb", "xb", "ab"):
            raise ValueError(f"the mode {mode!r} is not supported; use r, w, x or a")
        if mode == "ab" and not autocommit:
            raise ValueError("an append cannot be part of a transaction")
        client, inner = self._locate(path)
        if mode == "rb":
            return Reader(path, client.open(inner))
        if self._intrans:
            self.transaction.check_process()
        if mode == "xb" and self.lexists(path):
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        sink = client.append(inner) if mode == "ab" else client.replace(inner)
        return Writer(path, mode, sink, autocommit)

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        """Reads a file, or its slice `[start:end]`."""
        client, inner = self._locate(path)
        [result] = client.read([(inner, start, end)])
        if isinstance(result, OSError):
            raise result
        return result

    def cat_ranges(
        self,
        paths: Sequence[str],
        starts: Bounds,
        ends: Bounds,
        max_gap: int | None = None,
        on_error: str = "return",
        **kwargs: Any,
    ) -> list[bytes | OSError]:
        """Reads slices of files concurrently. It raises if it cannot open one of the volumes."""

        def each(bounds: Bounds) -> Sequence[int | None]:
            return bounds if isinstance(bounds, Sequence) else [bounds] * len(paths)

        batches: dict[Volume, dict[int, tuple[str, int | None, int | None]]] = defaultdict(dict)
        for index, (path, start, end) in enumerate(
            zip(paths, each(starts), each(ends), strict=True)
        ):
            client, inner = self._locate(path)
            batches[client][index] = (inner, start, end)
        results: list[bytes | OSError] = [b""] * len(paths)
        for client, batch in batches.items():
            for index, result in zip(batch, client.read(list(batch.values())), strict=True):
                if on_error == "raise" and isinstance(result, OSError):
                    raise result
                results[index] = result
        return results

    def cat(
        self, path: str | list[str], recursive: bool = False, on_error: str = "raise", **kwargs: Any
    ) -> bytes | dict[str, bytes | OSError]:
        """Reads one file, or reads several concurrently into a dictionary."""
        paths = self._matches(path)
        if recursive:
            paths = [
                file for top in paths for file in (self.find(top) if self.isdir(top) else [top])
            ]
        if paths == [self._strip_protocol(path)]:
            return self.cat_file(paths[0], **kwargs)
        results = self.cat_ranges(paths, kwargs.get("start"), kwargs.get("end"), on_error=on_error)
        pairs = zip(paths, results, strict=True)
        return {name: it for name, it in pairs if on_error == "return" or isinstance(it, bytes)}

    def pipe_file(
        self, path: str, value: ReadableBuffer, mode: str = "overwrite", **kwargs: Any
    ) -> None:
        """Writes a file atomically. With the mode "create", it must not exist."""
        self.pipe({path: value}, mode=mode)

    def pipe(
        self,
        path: str | Mapping[str, ReadableBuffer],
        value: ReadableBuffer | None = None,
        mode: str = "overwrite",
        **kwargs: Any,
    ) -> None:
        """Writes files concurrently, each atomically. After an error, some may have been written."""
        if not isinstance(path, Mapping):
            if value is None:
                raise TypeError("pipe needs a value, or a dictionary of paths and values")
            path = {path: value}
        batches: dict[Volume, list[tuple[str, bytes]]] = defaultdict(list)
        for name, data in path.items():
            if self._intrans:
                with self.open(name, _file_mode(mode)) as file:
                    file.write(data)
            else:
                client, inner = self._locate(name)
                batches[client].append(
                    (inner, data if isinstance(data, bytes) else bytes(memoryview(data)))
                )
        for client, files in batches.items():
            client.write(files, _file_mode(mode) == "xb")

    def start_transaction(self) -> Transaction:
        reject_nesting(self)
        return cast("Transaction", super().start_transaction())

    def consistency_token(self, path: str) -> str:
        """The position of the path's volume. At the source it covers every file that is closed."""
        return self._locate(path)[0].consistency_token()

    def wait_for(self, path: str, token: str, timeout: float = 60) -> None:
        """Waits until the mirror at `path` has reached `token`, or raises `TimeoutError`."""
        self._locate(path)[0].wait_for(token, timedelta(seconds=timeout))

    def metrics(self, path: str) -> str:
        """The metrics of this process's client of the path's volume, in the Prometheus format."""
        return self._locate(path)[0].metrics()

    def disconnect(self) -> None:
        """Ends this process's sessions with these options, which makes their open files unusable."""
        CLIENTS.close(self._key)


def _file_mode(mode: str) -> str:
    if mode not in ("overwrite", "create"):
        raise ValueError("mode must be 'overwrite' or 'create'")
    return "xb" if mode == "create" else "wb"


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, MISSING):
        raise error


def _linked_file(client: Volume, link: str) -> Info | None:
    """Links to directories are not followed, because a walk could then run in a circle."""
    try:
        info = client.stat(link)
    except OSError as error:
        if error.errno != errno.ELOOP:
            _raise_unless_missing(error)
        return None
    return info if info["type"] == "file" else None
