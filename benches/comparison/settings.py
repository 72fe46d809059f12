"""Reads the settings of a run from the command line and the environment."""

import math
import os
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from launcher.processes import Failure
from launcher.programs import provide
from launcher.sandbox import CACHE

USAGE = """\
Usage: [SETTING=VALUE]... benches/run [GROUP]...
       make bench [SETTING=VALUE]... [ONLY="GROUP..."]

Groups: large, dataset, tree, names, far and programs run by default.
Other groups: further, commits, memory, scale and waiting,
              and for heliofs only, flood, sizes and space.

ROUNDS=1              Trials of each group on each system. The tables show medians.
TRASH_DAYS=1          The trash of the volumes. 0 turns it off.
ENCRYPT=0             1 encrypts the volumes with AES-256-GCM.
BUCKET="25 50 90"     Milliseconds per GET, milliseconds per PUT, and MB/s per connection.
NODES=3               Metadata nodes of heliofs and etcd. Redis has one server, and so does the group far.
MOUNT_FLAGS="FLAG..." More flags for `heliofs mount`, such as "--inline-max 64K".
NODE_FLAGS="FLAG..."  More flags for `heliofs meta`, such as "--inline-rate 8M".
SETTLE=0              Seconds to wait after a trial that has used gigabytes of memory.
RESIDENT=0            1 keeps a virtual machine from returning its free memory to the host.
SYSTEMS="NAME..."     Run only these: heliofs, other, encrypted, deferred, juicefs, tuned, replicated,
                      etcd, null, verifying, streaming, local. Only programs and further have
                      encrypted, deferred, tuned and replicated. The group space has encrypted, and
                      commits has etcd.
HELIOFS=PROGRAM       Measure this program instead of building one.
OTHER=PROGRAM         Measure a second build of heliofs as well.
JUICEFS=PROGRAM       Use this JuiceFS instead of the one that `scripts/setup bench` installs.
HELIOFS_LOAD=PROGRAM  Use this heliofs-load for the reference servers instead of building one.
OUT=FILE              Write every sample to this JSON file.
SAVED=FILE            Take JuiceFS and the limits from an earlier OUT. The tables mark these figures.
SCALE_MIB=256         The smaller file size of the group scale.
SCALE_FILES=4000      The smaller file count of the group scale.
PROGRAMS_SCALE=1      Multiplies the files and transactions of the groups programs and further.
FLOOD_SECONDS=120     The duration of the last phase of the group flood, which shows node memory.
HELIOFS_SCRATCH=DIR   The directory for logs and caches, which should be on a disk [default: TMPDIR].
"""

SYNTHETIC = ("large", "dataset", "tree", "names", "far")
COMPARED = (*SYNTHETIC, "programs")
PROGRAMS = ("programs", "further")
PORTABLE = (*SYNTHETIC, *PROGRAMS, "memory", "scale", "waiting")
LATENCY = ("flood", "sizes")
GROUPS = (*PORTABLE, *LATENCY, "commits", "space")

# The groups that each system can run, in the order in which the systems take turns.
SYSTEMS = {
    "juicefs": PORTABLE,
    "heliofs": GROUPS,
    "other": GROUPS,
    "encrypted": (*PROGRAMS, "space"),
    "deferred": PROGRAMS,
    "tuned": PROGRAMS,
    "replicated": PROGRAMS,
    "etcd": ("commits",),
    "null": (*SYNTHETIC, "commits"),
    "verifying": ("large",),
    "streaming": ("large", "dataset"),
    "local": ("names", *PROGRAMS),
}
BUILDS = ("heliofs", "other", "encrypted", "deferred")
JUICEFS = ("juicefs", "tuned", "replicated")
NODES_MAX = 5

PROGRAM_VARIABLES = {
    "heliofs": "HELIOFS",
    "other": "OTHER",
    "encrypted": "HELIOFS",
    "deferred": "HELIOFS",
    "juicefs": "JUICEFS",
    "tuned": "JUICEFS",
    "replicated": "JUICEFS",
    "null": "HELIOFS_LOAD",
    "verifying": "HELIOFS_LOAD",
    "streaming": "HELIOFS_LOAD",
}

# What pip installs in the group programs. `scripts/setup bench` downloads it.
WHEEL = "setuptools-66.1.1-py3-none-any.whl"
# The name under which a trial of the group commits finds its load generator.
LOAD = "heliofs-load"
ETCD = CACHE / "tools/etcd/bin/etcd"


@dataclass(frozen=True)
class Conditions:
    """The settings that affect a measurement."""

    trash_days: int
    get_ms: float
    put_ms: float
    mb_per_second: float
    scale_mib: int
    scale_files: int
    nodes: int
    encrypt: bool
    settle_seconds: int
    resident: bool
    programs_scale: int
    flood_seconds: int
    mount_flags: list[str]
    node_flags: list[str]


@dataclass(frozen=True)
class Settings:
    groups: list[str]
    # Empty unless the user has chosen the systems.
    systems: list[str]
    rounds: int
    conditions: Conditions
    # The programs that the user has given, by system.
    programs: dict[str, Path]
    out: Path | None
    saved: Path | None
    scratch: Path

    @property
    def wheel(self) -> Path:
        return CACHE / "tools/setuptools-wheel" / WHEEL

    def systems_for(self, group: str) -> list[str]:
        default = SYSTEMS if group in (*SYNTHETIC, *PROGRAMS, "commits") else BUILDS
        chosen = self.systems or [it for it in default if it != "other" or it in self.programs]
        return [name for name, groups in SYSTEMS.items() if name in chosen and group in groups]


def number(name: str, default: int, least: int) -> int:
    text = os.environ.get(name) or str(default)
    if not text.isdecimal() or int(text) < least:
        raise Failure(f"{name} must be a whole number of at least {least}, not {text!r}")
    return int(text)


def parse(arguments: Sequence[str]) -> Settings:
    given = {name: value for name, value in os.environ.items() if value}

    def switch(name: str) -> bool:
        return choose(f"value of {name}", [given.get(name, "0")], ("0", "1")) == ["1"]

    def flags(name: str) -> list[str]:
        try:
            return shlex.split(given.get(name, ""))
        except ValueError as error:
            raise Failure(f"{name} must be quoted as in a shell: {error}") from None

    def path(name: str) -> Path | None:
        return Path(given[name]).absolute() if name in given else None

    settings = Settings(
        groups=choose("group", arguments, GROUPS) or list(COMPARED),
        systems=choose("system", given.get("SYSTEMS", "").split(), list(SYSTEMS)),
        rounds=number("ROUNDS", 1, 1),
        conditions=Conditions(
            number("TRASH_DAYS", 1, 0),
            *bucket_timing(given.get("BUCKET", "25 50 90")),
            number("SCALE_MIB", 256, 1),
            number("SCALE_FILES", 4000, 1),
            number("NODES", 3, 1),
            switch("ENCRYPT"),
            number("SETTLE", 0, 0),
            switch("RESIDENT"),
            number("PROGRAMS_SCALE", 1, 1),
            number("FLOOD_SECONDS", 120, 4),
            flags("MOUNT_FLAGS"),
            flags("NODE_FLAGS"),
        ),
        programs={
            system: Path(provide(given[variable]))
            for system, variable in PROGRAM_VARIABLES.items()
            if variable in given
        },
        out=path("OUT"),
        saved=path("SAVED"),
        scratch=path("HELIOFS_SCRATCH") or path("TMPDIR") or Path("/tmp"),
    )
    if settings.conditions.nodes > NODES_MAX:
        raise Failure(f"NODES must be at most {NODES_MAX}")
    if "sizes" in settings.groups and "inline-max" in given.get("MOUNT_FLAGS", ""):
        raise Failure("the group sizes sets --inline-max itself; remove it from MOUNT_FLAGS")
    if "other" in settings.systems and "other" not in settings.programs:
        raise Failure("the system other needs OTHER=PROGRAM")
    if not any(map(settings.systems_for, settings.groups)):
        raise Failure("none of these systems runs any of these groups; see benches/README.md")
    if not settings.scratch.is_dir():
        raise Failure(f"{settings.scratch} is not a directory; set HELIOFS_SCRATCH to one")
    if (out := settings.out) and (out.is_dir() or not os.access(out.parent, os.W_OK)):
        raise Failure(f"OUT must name a file in a writable directory, not {out}")
    if out and settings.saved and out.resolve() == settings.saved.resolve():
        raise Failure("OUT would overwrite SAVED; choose another file")
    return settings


def choose(kind: str, names: Sequence[str], known: Sequence[str]) -> list[str]:
    for name in names:
        if name not in known:
            raise Failure(f"there is no {kind} {name!r}; choose from {', '.join(known)}")
    return list(dict.fromkeys(names))


def bucket_timing(text: str) -> tuple[float, float, float]:
    invalid = Failure(
        f'BUCKET must be "GET_MS PUT_MS MB_PER_SECOND", such as "25 50 90", not {text!r}'
    )
    try:
        get_ms, put_ms, rate = map(float, text.split())
    except ValueError:
        raise invalid from None
    if not math.isfinite(get_ms + put_ms + rate) or min(get_ms, put_ms) < 0 or rate <= 0:
        raise invalid
    return get_ms, put_ms, rate
