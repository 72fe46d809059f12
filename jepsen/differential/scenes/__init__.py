"""The ways in which programs share files. Each scene draws rounds from a seed, without I/O."""

from .jobs import Jobs, Standby
from .locking import Counter, Locks, Log, Ranges
from .reopening import Names, Outputs, Reopen
from .scene import Scene
from .syncing import Barrier, Journal

SCENES: dict[str, type[Scene]] = {
    "locks": Locks,
    "log": Log,
    "counter": Counter,
    "ranges": Ranges,
    "reopen": Reopen,
    "names": Names,
    "outputs": Outputs,
    "jobs": Jobs,
    "standby": Standby,
    "barrier": Barrier,
    "journal": Journal,
}
