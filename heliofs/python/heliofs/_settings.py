"""Combines options, saved names and HELIOFS_* variables, in the order of the heliofs command."""

import errno
import json
import os
import re
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal, TypedDict

StrPath = str | os.PathLike[str]


class Options(TypedDict, total=False):
    """The keyword arguments of `HelioFileSystem`."""

    token: str | None
    token_file: StrPath | None
    tls_ca: StrPath | None
    passphrase: str | None
    private_key: str | None
    bucket: str | None
    access_key: str | None
    secret_key: str | None
    bucket2: str | None
    access_key2: str | None
    secret_key2: str | None
    bucket_ca: StrPath | None
    proxies: Sequence[str] | None
    read_only: bool
    mirror_read: Literal["latest", "complete"]
    background_jobs: bool
    buffer_size: int
    io_timeout: float
    umask: int | None
    ls_detail: bool
    discard_dropped: bool


# Programs pass these to any file system. The client keeps its own caches valid.
GENERIC = {
    "add_aliases",
    "add_docs",
    "asynchronous",
    "auto_mkdir",
    "listings_expiry_time",
    "loop",
    "max_paths",
    "use_listings_cache",
}


def client_key(options: Options) -> str:
    """File systems with equal keys share their clients."""
    ignored = GENERIC | {"ls_detail", "discard_dropped"}
    return repr(sorted(it for it in options.items() if it[0] not in ignored))


def check(options: Options) -> None:
    """Rejects mistakes that would otherwise go unnoticed, such as a misspelled `tls_ca`."""
    if unknown := sorted(options.keys() - Options.__optional_keys__ - GENERIC):
        known = ", ".join(Options.__annotations__)
        raise TypeError(f"unknown option {unknown[0]!r}; the options are {known}")
    if options.get("mirror_read", "latest") not in ("latest", "complete"):
        raise ValueError("mirror_read must be 'latest' or 'complete'")


def resolve(volume: str, options: Options) -> tuple[str, dict[str, Any]]:
    """The arguments of the native client for `HOSTS/VOLUME` or `@NAME`."""
    saved: dict[str, Any]
    saved = _saved(volume[1:]) if volume.startswith("@") else {"meta": f"helio://{volume}"}

    def bucket(suffix: str) -> dict[str, object]:
        stored = saved.get("buckets", {})
        return {
            name: options.get(name + suffix)
            or stored.get(name + suffix)
            or _variable(name + suffix)
            for name in ("bucket", "access_key", "secret_key")
        }

    token, token_file = _token(options, saved.get("token_file"))
    return saved["meta"], {
        "token": token,
        "token_file": _absolute(token_file),
        "tls_ca": _absolute(options.get("tls_ca") or _variable("tls_ca") or saved.get("tls_ca")),
        "bucket_ca": options.get("bucket_ca") or _variable("bucket_ca"),
        "passphrase": options.get("passphrase") or os.environ.get("HELIOFS_PASSPHRASE") or None,
        "private_key": options.get("private_key"),
        "key_passphrase": os.environ.get("HELIOFS_KEY_PASSPHRASE") or None,
        "bucket": bucket(""),
        "source_bucket": bucket("2"),
        "proxies": options.get("proxies"),
        "read_only": options.get("read_only", False),
        "reads_complete": options.get("mirror_read") == "complete",
        # A mount's defaults would not suit dozens of short-lived workers on one machine.
        "background_jobs": options.get("background_jobs", False),
        "buffer_size": options.get("buffer_size", 64 << 20),
        "io_timeout": timedelta(seconds=options.get("io_timeout", 30)),
        "umask": options.get("umask"),
    }


def _variable(option: str) -> str | None:
    return os.environ.get(f"HELIOFS_{option.upper()}", "").strip() or None


def _absolute(path: StrPath | None) -> str | None:
    """The client reads rotated files again, perhaps after the working directory has changed."""
    return None if path is None else os.path.abspath(path)


def _config_directory() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "heliofs")


def _token(options: Options, saved: Path | None) -> tuple[str | None, StrPath | None]:
    """The access token, or else its file."""
    if "token" in options and options["token"] is not None:
        return options["token"], None
    for file in (options.get("token_file"), _variable("token_file"), saved):
        if file is not None:
            return None, file
    if token := _variable("token"):
        return token, None
    for file in (_config_directory() / "token", Path("/etc/heliofs/token")):
        if os.path.exists(file):
            return None, file
    raise OSError(errno.EACCES, "no access token was given; set token_file or HELIOFS_TOKEN_FILE")


def _saved(name: str) -> dict[str, Any]:
    directory = _config_directory() / "auth"
    file = directory / f"{name}.json"
    if not re.fullmatch("[a-z0-9-]+", name) or not file.exists():
        raise OSError(
            errno.ENOENT, f"no volume is saved as {name!r}; `heliofs auth` lists the names"
        )
    try:
        saved = json.loads(file.read_bytes())
        return {
            "meta": saved["meta"],
            "buckets": dict(saved.get("buckets", {})),
            "token_file": directory / f"{name}.token",
            "tls_ca": saved.get("tls_ca") and directory / saved["tls_ca"],
        }
    except (ValueError, KeyError, TypeError) as error:
        raise OSError(
            errno.EINVAL, f"{file} is damaged; save it again with `heliofs auth`"
        ) from error
