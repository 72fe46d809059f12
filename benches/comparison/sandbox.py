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
from collections.abc import Sequence
from pathlib import Path

UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")

# Other variables could change a client's settings, or give it real credentials.
INHERITED = ("PATH", "LANG", "LC_ALL", "LC_CTYPE", "LD_LIBRARY_PATH", "RUST_LOG", "RUST_BACKTRACE")


def run(command: Sequence[str], directory: Path) -> int:
    """Returns the exit status. However this call ends, no process of the sandbox outlives it."""
    environment = {name: os.environ[name] for name in INHERITED if name in os.environ}
    environment.update(
        HOME=str(directory), TMPDIR=str(directory), PYTHONPATH=str(Path(__file__).parents[1])
    )
    # In its own process group, the sandbox does not receive Ctrl-C, and so shuts down in order.
    sandbox = subprocess.Popen(
        [*UNSHARE, sys.executable, "-m", __name__, *command],
        cwd=directory,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=sys.stderr,
        process_group=0,
    )
    try:
        return sandbox.wait()
    finally:
        sandbox.communicate()


def supervise(command: Sequence[str]) -> int:
    if os.getpid() != 1:
        sys.exit("error: this module must be the first process of a sandbox; run benches/compare")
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
