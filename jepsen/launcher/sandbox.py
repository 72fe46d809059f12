"""Runs a command in its own network, mount and PID namespaces.

The network namespace has only loopback, so no client can reach another host. When the first process
of the PID namespace exits, the kernel kills all others, and the mounts disappear with them. That
process exits when the command ends or when its standard input closes, so nothing is left behind
even if the caller is killed.
"""

import os
import re
import select
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from .processes import Failure

UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")

# Other variables could change a client's settings, or give it real credentials.
INHERITED = ("PATH", "LANG", "LC_ALL", "LC_CTYPE", "LD_LIBRARY_PATH", "RUST_LOG", "RUST_BACKTRACE")
# With credentials, no client asks a cloud's metadata service for them.
ENVIRONMENT = {
    "HELIOFS_TOKEN": "a-secret-for-this-sandbox",
    "ACCESS_KEY": "ak",
    "SECRET_KEY": "sk",
    "AWS_EC2_METADATA_DISABLED": "true",
}
REPOSITORY = Path(__file__).resolve().parents[2]
USER_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
CACHE = Path(os.environ.get("HELIOFS_CACHE") or USER_CACHE / "heliofs").absolute()


def require_root() -> None:
    if os.geteuid() != 0:
        raise Failure("this creates namespaces and mounts; run it as root")


def run_module(module: str, *arguments: object, seconds: float | None = None) -> int:
    """Runs a Python module in a scratch directory, and keeps the logs if it fails."""
    require_root()
    command = [sys.executable, "-u", "-m", module, *map(str, arguments)]
    scratch, status = os.environ.get("HELIOFS_SCRATCH") or None, 1
    with tempfile.TemporaryDirectory(prefix=f"heliofs-{module}.", dir=scratch) as name:
        try:
            status = run(command, Path(name).absolute(), sys.stdout, seconds)
        except subprocess.TimeoutExpired:
            print(f"error: {module} did not finish within {seconds} s", file=sys.stderr)
        if status:
            kept = CACHE / "failed" / f"{Path(name).name}.tar.gz"
            save_logs(Path(name), kept)
            print(f"logs of the failed run: {kept}", file=sys.stderr)
    return status


def save_logs(directory: Path, kept: Path) -> None:
    kept.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(kept, "w:gz", compresslevel=1) as archive:
        for log in directory.glob("*.log"):
            archive.add(log, log.name)


def run(
    command: Sequence[str], directory: Path, out: TextIO = sys.stderr, seconds: float | None = None
) -> int:
    """Returns the exit status. However this call ends, no process of the sandbox outlives it."""
    environment = {name: os.environ[name] for name in INHERITED if name in os.environ}
    environment.update(ENVIRONMENT, HOME=str(directory), TMPDIR=str(directory))
    environment["PYTHONPATH"] = f"{REPOSITORY}/benches:{REPOSITORY}/jepsen"
    environment["HELIOFS_CACHE"] = str(CACHE)
    # In its own process group, the sandbox does not receive Ctrl-C, and so shuts down in order.
    sandbox = subprocess.Popen(
        [*UNSHARE, sys.executable, "-m", __name__, *command],
        cwd=directory,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=out,
        process_group=0,
    )
    try:
        return sandbox.wait(seconds)
    finally:
        sandbox.communicate()


def supervise(command: Sequence[str]) -> int:
    if os.getpid() != 1:
        sys.exit("error: this module must be the first process of a sandbox")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # Mounts register themselves in /run, where the host's commands would find them.
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    select.select([sys.stdin.fileno(), os.pidfd_open(child.pid)], [], [])
    # Otherwise an interrupted command would report the loss of its mounts as an error.
    child.kill()
    remove_sockets()
    abort_mounts()
    return child.wait()


def remove_sockets() -> None:
    """Removes the sockets that JuiceFS binds in /tmp. The list covers only this namespace."""
    for path in re.findall(r" (/tmp/fuse_fd_comm\.\d+)$", read("/proc/net/unix"), re.MULTILINE):
        Path(path).unlink(missing_ok=True)


def abort_mounts() -> None:
    """Fails all pending FUSE requests, because a process that waits for one cannot be killed."""
    for line in read("/proc/mounts").splitlines():
        point = Path(re.sub(r"\\(\d{3})", lambda code: chr(int(code[1], 8)), line.split(" ")[1]))
        if point.parent == Path.cwd():
            # This fails if the server has just unmounted it.
            flags = ("--force", "--lazy", "--no-canonicalize", "--quiet")
            subprocess.run(["umount", *flags, point], check=False)


def read(path: str) -> str:
    return os.fsdecode(Path(path).read_bytes())


if __name__ == "__main__":
    sys.exit(supervise(sys.argv[1:]))
