"""The fsspec file system."""

from __future__ import annotations

import errno
import functools
import math
import os
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from glob import has_magic
from typing import IO, TYPE_CHECKING, Any, Literal, Unpack, cast, overload

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.compression import compr
from fsspec.core import get_compression

from ._claims import Claim
from ._clients import CLIENTS
from ._files import CompressingWriter, Reader, Writer
from ._move import Place, copy_file, move
from ._native import Volume
from ._settings import Options, check, client_key, resolve
from ._transaction import Transaction, reject_nesting
from ._tree import Info, Walk, check_depth, is_missing, resolve_links, unless_missing

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

Bounds = Sequence[int | None] | int | None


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
        self._key = client_key(options)

    def _locate(self, path: str) -> Place:
        """The client of the path's volume, and the path inside that volume."""
        parts = self._strip_protocol(path).split("/")
        count = 1 if parts[0].startswith("@") else 2
        if len(parts) < count or not all(parts[:count]):
            raise OSError(
                errno.EINVAL, "write helio://HOST/VOLUME/PATH or helio://@NAME/PATH", path
            )
        volume = "/".join(parts[:count])
        client = CLIENTS.get(volume, self._key, lambda: self._connect(volume))
        return Place(client, "/" + "/".join(parts[count:]))

    def _claimed(self, path: str, follow_last: bool = True) -> str:
        """The path by which claims know a file, whichever symbolic links lead to it."""
        client, inner = self._locate(path)
        # A root has several addresses, and directory tokens give one address several roots.
        root = client.stat("/")
        return f"{root['ino']}-{root['created']}{resolve_links(client, inner, follow_last)}"

    def _note_overwrite(self, path: str) -> None:
        if Claim.exist():
            Claim.note_overwrite(self._claimed(path))

    def _locate_to_overwrite(self, path: str) -> Place:
        """Like `_locate`, for a file whose earlier, unclosed writers must not change it any more."""
        self._note_overwrite(path)
        return self._locate(path)

    def _locate_to_remove(self, path: str) -> Place:
        """Like `_locate`, for a tree whose earlier, unclosed files must not be stored any more."""
        if Claim.exist():
            Claim.note_removal(self._claimed(path, follow_last=False))
        return self._locate(path)

    def _connect(self, volume: str) -> Volume:
        try:
            return Volume(*resolve(volume, self._options))
        except (FileNotFoundError, NotADirectoryError) as error:
            # A missing volume or token file says nothing about the file that was asked for.
            raise OSError(errno.ENODEV, error.strerror) from None

    def info(self, path: str, **kwargs: Any) -> Info:
        """The attributes of what `path` leads to. They can briefly lag behind other clients."""
        client, inner = self._locate(path)
        info = {"name": self._strip_protocol(path), **client.lstat(inner), "islink": False}
        if info["type"] == "link":
            info.update(client.stat(inner), islink=True, destination=client.read_link(inner))
        return info

    def _type(self, path: str, follow: bool = True) -> str | None:
        client, inner = self._locate(path)
        with unless_missing():
            return str((client.stat if follow else client.lstat)(inner)["type"])
        return None

    def exists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path) is not None

    def lexists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path, follow=False) is not None

    def isdir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def islink(self, path: str) -> bool:
        return self._type(path, follow=False) == "link"

    def created(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    @overload
    def ls(self, path: str, detail: Literal[False] | None = None, **kwargs: Any) -> list[str]: ...
    @overload
    def ls(self, path: str, detail: Literal[True], **kwargs: Any) -> list[Info]: ...
    def ls(self, path: str, detail: bool | None = None, **kwargs: Any) -> list[str] | list[Info]:
        """Lists a directory, without the trash, the snapshots and unfinished copies.

        A link to a file appears as a file, and any other as a "link".
        """
        client, inner = self._locate(path)
        path = self._strip_protocol(path)
        if detail is None:
            detail = self._options.get("ls_detail", False)
        try:
            listed = sorted(dict(client.read_dir(inner, False)).items())
        except NotADirectoryError:
            only = self.info(path)
            return [only] if detail else [path]
        if not detail:
            return [f"{path}/{name}" for name, _ in listed]
        entries = []
        for name, known in listed:
            # An entry may be removed during the listing.
            with unless_missing():
                info = {**(known or client.lstat(f"{inner}/{name}")), "islink": False}
                if info["type"] == "link":
                    info.update(_describe_link(client, f"{inner}/{name}"))
                entries.append({"name": f"{path}/{name}", **info})
        return entries

    def walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: str | Callable[[OSError], object] | None = None,
        follow_links: bool = False,
        **kwargs: Any,
    ) -> Iterator[tuple[str, Any, Any]]:
        """Like `os.walk`. By default it raises every error except that of a missing directory."""

        def handle(error: OSError) -> bool:
            if callable(on_error):
                on_error(error)
            return is_missing(error) if on_error is None else on_error != "raise"

        check_depth(maxdepth)
        walk = Walk(self, topdown, follow_links, handle)
        yield from walk.levels(self._strip_protocol(path), maxdepth, kwargs.get("detail", False))

    def find(
        self,
        path: str,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        **kwargs: Any,
    ) -> Any:
        """Lists a tree. With both `withdirs` and `detail`, it also enters links to directories.

        That is how pyarrow finds the files of a dataset, and it follows links on a mount too. Other
        listings do not, because programs pass them to `rm`.
        """
        kwargs.setdefault("follow_links", withdirs and detail)
        return super().find(path, maxdepth, withdirs, detail, **kwargs)

    def glob(self, path: str, maxdepth: int | None = None, **kwargs: Any) -> Any:
        """Expands a pattern. It enters links to directories only with `follow_links=True`."""
        kwargs.setdefault("follow_links", False)
        return super().glob(path, maxdepth, **kwargs)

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
        client, inner = self._locate_to_remove(path)
        client.remove_file(inner)

    def rm(
        self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None
    ) -> None:
        """Removes files, and with `recursive` also directories. Links are not followed."""
        check_depth(maxdepth)
        paths = self._matches(path, maxdepth=maxdepth)
        # A listing may have found these paths through a link.
        links = {it for it in _ancestors_among(paths) if self.islink(it)}
        for each in reversed(paths):
            if not links.isdisjoint(_ancestors(each)):
                continue
            client, inner = self._locate_to_remove(each)
            if not recursive or client.lstat(inner)["type"] != "directory":
                client.remove_file(inner)
            elif maxdepth is None:
                client.remove_dir_all(inner)
            else:
                self._empty(each, maxdepth, self.rm_file)

    def _empty(self, top: str, maxdepth: int, remove: Callable[[str], None]) -> None:
        """Removes the files down to `maxdepth`, and the directories that are then empty."""
        found = self.find(top, maxdepth, withdirs=True, detail=True, follow_links=False)
        for name, info in sorted(found.items(), reverse=True):
            if info["type"] != "directory":
                remove(name)
                continue
            client, inner = self._locate(name)
            if not client.read_dir(inner, True):
                client.remove_dir(inner)

    def _matches(self, path: str | list[str], **kwargs: Any) -> list[str]:
        """Expands patterns. The name of an existing file, such as `a[1]`, means only that file."""
        found: set[str] = set()
        for each in map(self._strip_protocol, path if isinstance(path, list | tuple) else [path]):
            if not has_magic(each) or self.lexists(each):
                found.add(each)
            elif matches := self.glob(each, **kwargs):
                found.update(matches)
            else:
                raise FileNotFoundError(errno.ENOENT, "nothing matches the pattern", each)
        return sorted(found)

    def mv(
        self,
        path1: str | list[str],
        path2: str | list[str],
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Moves like the `mv` command. Each target appears atomically, unless `maxdepth` is set."""
        check_depth(maxdepth)
        if isinstance(path2, list):
            sources, targets = path1 if isinstance(path1, list) else [path1], path2
        else:
            sources = self._matches(path1, maxdepth=maxdepth)
            target = self._strip_protocol(path2)
            # What is below a directory moves with it.
            tops = _ancestors_among(sources)
            sources = [it for it in sources if tops.isdisjoint(_ancestors(it))]
            if sources == [target] and self.lexists(target):
                return
            if (
                sources != [self._strip_protocol(path1)]
                or self.isdir(target)
                or (str(path2).endswith("/") and not self.isdir(sources[0]))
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
            self._move(source, target, maxdepth)

    def _move(self, source: str, target: str, maxdepth: int | None = None) -> None:
        old = self._locate(source)
        # Without a source, the target's parents must not be created.
        if old.client.lstat(old.path)["type"] != "directory" or maxdepth is None:
            claimed = self._claimed(source, follow_last=False) if Claim.exist() else None
            appends = [] if claimed is None else Claim.appends_below(claimed)
            move(old, self._locate_to_remove(target), has_appends=bool(appends))
            # They follow their inode, so a new file at the source does not concern them.
            for claim in appends:
                claim.release()
            return
        found = self.find(source, maxdepth, withdirs=True, detail=True, follow_links=False)
        for name, info in found.items():
            old, new = self._locate(name), self._locate(copy := target + name[len(source) :])
            if info["type"] == "directory" and not self.isdir(copy):
                new.client.create_dir_all(new.path)
                old.client.copy_attributes(old.path, new.client, new.path)
        self._empty(source, maxdepth, lambda it: self._move(it, target + it[len(source) :]))

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        """Copies a file atomically. Inside a volume it shares the stored data."""
        source, target = self._locate(path1), self._locate(path2)
        is_directory = source.client.stat(source.path)["type"] == "directory"
        try:
            if is_directory:
                target.client.create_dir_all(target.path)
            elif self._intrans and source.client is not target.client:
                with self.open(path2, "wb") as file:
                    self.get_file(path1, file)
            else:
                copy_file(source, self._locate_to_overwrite(path2))
        except FileNotFoundError as error:
            if not self.exists(path1):
                raise
            # A recursive `copy` would take that error for a source that is gone, and go on.
            message = "a directory above the target is missing, or is a dangling link"
            raise OSError(errno.ENOTDIR, message, path2) from error

    def get_file(self, rpath: str, lpath: Any = None, *args: Any, **kwargs: Any) -> None:
        """Downloads a file. The target must not be that file on a mount, which would be emptied."""
        if isinstance(lpath, str | os.PathLike) and os.path.isfile(lpath):
            local, info = os.stat(lpath), self.info(rpath)
            is_alike = (local.st_ino, local.st_size) == (info["ino"], info["size"])
            if is_alike and math.isclose(local.st_mtime, info["mtime"], rel_tol=0, abs_tol=1e-6):
                raise shutil.SameFileError(f"{lpath} is helio://{info['name']} on a mount")
        super().get_file(rpath, lpath, *args, **kwargs)

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Callback | None = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **kwargs: Any,
    ) -> None:
        """Uploads a local file atomically. With the mode "create", the target must not exist."""
        if os.path.isdir(lpath):
            self.makedirs(rpath, exist_ok=True)
            return
        callback = Callback.as_callback(callback)
        with open(lpath, "rb") as source, self.open(rpath, _file_mode(mode), **kwargs) as target:
            callback.set_size(os.fstat(source.fileno()).st_size)
            while data := source.read(self.blocksize):
                callback.relative_update(target.write(data))

    def symlink(self, target: str, path: str) -> None:
        """Creates a link at `path`. `target` is a URL, or relative to the link or to the root."""
        client, inner = self._locate(path)
        target, link = os.fspath(target), self._strip_protocol(path)
        volume = link.removesuffix(inner)
        if (stripped := self._strip_protocol(target) + "/").startswith(volume + "/"):
            target = os.path.relpath(stripped.removeprefix(volume), os.path.dirname(inner))
        client.symlink(target, inner)

    def chmod(self, path: str, mode: int) -> None:
        client, inner = self._locate(path)
        client.chmod(inner, mode)

    def touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        try:
            self.pipe_file(path, b"", "overwrite" if truncate else "create")
        except (FileExistsError, IsADirectoryError):
            if truncate:
                raise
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
            return Reader(self, path, client.open(inner))
        if self._intrans:
            self.transaction.check_process()
        if mode == "xb" and self.lexists(path):
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        discard_dropped = self._options.get("discard_dropped", False)
        claim = Claim(self._claimed(path), mode == "ab", functools.partial(client.stat, inner))
        try:
            sink = client.append(inner) if mode == "ab" else client.replace(inner)
            return Writer(path, mode, sink, claim, autocommit, discard_dropped)
        except BaseException:
            claim.release()
            raise

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        """Reads a file, or its slice `[start:end]`."""
        client, inner = self._locate(path)
        [data] = _raise_first_error(client.read([(inner, start, end)]))
        return data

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
            read = client.read(list(batch.values()))
            if on_error == "raise":
                _raise_first_error(read)
            for index, result in zip(batch, read, strict=True):
                results[index] = result
        return results

    def cat(
        self, path: str | list[str], recursive: bool = False, on_error: str = "raise", **kwargs: Any
    ) -> bytes | dict[str, bytes | OSError]:
        """Reads one file, or reads several concurrently into a dictionary."""
        links = {"follow_links": kwargs.pop("follow_links", False)}
        paths = self._matches(path, **links)
        if recursive:
            paths = [
                file
                for top in paths
                for file in (self.find(top, **links) if self.isdir(top) else [top])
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
                locate = self._locate if mode == "create" else self._locate_to_overwrite
                client, inner = locate(name)
                batches[client].append(
                    (inner, data if isinstance(data, bytes) else bytes(memoryview(data)))
                )
        for client, files in batches.items():
            client.write(files, _file_mode(mode) == "xb")
        if mode == "create" and not self._intrans:
            # Only now is it known that they were missing. `touch` leaves no data to protect.
            for name, data in path.items():
                if memoryview(data).nbytes:
                    self._note_overwrite(name)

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


def _raise_first_error(results: list[bytes | OSError]) -> list[bytes]:
    """No variable may keep the error, or a cycle would keep the callers' files from being dropped."""
    for index in range(len(results)):
        if isinstance(results[index], OSError):
            raise cast("OSError", results.pop(index))
    return cast("list[bytes]", results)


def _file_mode(mode: str) -> str:
    if mode not in ("overwrite", "create"):
        raise ValueError("mode must be 'overwrite' or 'create'")
    return "xb" if mode == "create" else "wb"


def _ancestors(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


def _ancestors_among(paths: list[str]) -> set[str]:
    return {above for path in paths for above in _ancestors(path)}.intersection(paths)


def _describe_link(client: Volume, link: str) -> Info:
    """A link to a directory keeps its type, so that programs which recurse do not enter it."""
    info: Info = {"islink": True, "destination": client.read_link(link)}
    with unless_missing():
        if (target := client.stat(link))["type"] == "file":
            info.update(target)
    return info
