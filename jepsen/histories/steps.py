"""The steps of a history, and their text form."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

SITES = ("a", "b", "c")
FILES = ("f1", "f2", "f3")
MARKS = ("m1", "m2", "m3")

SITE, FILE, MARK = (f"({'|'.join(names)})" for names in (SITES, FILES, MARKS))
# A moment is `latest`, a mark's name, or with `@` the time just after that mark.
MOMENT = f"(latest|@?{MARK})"
# A mount names one site, or `all` that have the volume.
CLIENT = f"({SITE}|all)"

# A step without a site acts on the cluster that owns the volume. `sure` stands for
# --i-know-the-source-is-dead.
GRAMMAR = {
    "format": "(fenced|unfenced)( encrypted)?( no-backup)?( read-only)?( three)?",
    "write": FILE,
    "remove": FILE,
    "compact": "",
    "mark": MARK,
    "revoke": "",
    "move-bucket": "",
    "move-backup": "",
    "mirror": f"{SITE} (shared|replica|former)( s3)?( slow| on-demand)?( chained)?( mutual)?( three)?",
    "throttle": SITE,
    "keep": SITE,
    "break-replica": f"{SITE} (down|full|denied)",
    "disaster": SITE,
    "retire": SITE,
    "promote": SITE,
    "force": f"{SITE} (plain|sure|take-back)",
    "rejoin": SITE,
    "stop": SITE,
    "boot": f"{SITE}( bare)?",
    "restart": f"{SITE}( bare)?",
    "wipe": SITE,
    "save-disk": f"{SITE} (alone|member|staggered( elected)?)",
    "roll-disk-back": SITE,
    "stop-node": f"{SITE} (leader|follower)",
    "boot-node": f"{SITE}( bare)?",
    "save-node": f"{SITE} (leader|follower)",
    "restore-node": SITE,
    "lead": f"{SITE} [123]",
    "clock": f"{SITE} (ahead|behind)",
    "attach": CLIENT,
    "detach": CLIENT,
    "recover": f"{SITE} {MOMENT} (plain|sure|data-bucket|first-bucket)",
    "recover-in-place": f"{SITE} {MOMENT}",
    "drill": f"{SITE} {MOMENT}",
    "gc": f"{SITE} (plain|sure)",
    "destroy": f"{SITE} (plain|force)",
    "outage": "(bucket|fence)",
    "repair": "",
    "heal": "",
}
# The arguments that lead to states of their own, so that a run counts them like steps.
OPTIONS = (
    *("three", "no-backup", "read-only", "former", "s3"),
    *("slow", "on-demand", "chained", "mutual", "bare"),
)


@dataclass(frozen=True)
class Step:
    kind: str
    arguments: tuple[str, ...] = ()

    @property
    def subject(self) -> str:
        """The site, file or mark that the step is about."""
        return self.arguments[0]

    def __str__(self) -> str:
        return " ".join((self.kind, *self.arguments))


def parse_step(text: str) -> Step:
    kind, *arguments = text.split()
    if kind not in GRAMMAR:
        raise ValueError(f"`{kind}` is not a step; use one of {', '.join(GRAMMAR)}")
    if not re.fullmatch(GRAMMAR[kind], " ".join(arguments)):
        raise ValueError(f"`{text.strip()}` must have the form `{kind} {GRAMMAR[kind]}`")
    return Step(kind, tuple(arguments))


def parse(text: str) -> list[Step]:
    steps = [parse_step(part) for part in text.split(";") if part.strip()]
    if not steps or steps[0].kind != "format":
        raise ValueError("a history begins with `format fenced` or `format unfenced`")
    return steps


def show(steps: Iterable[Step]) -> str:
    return "; ".join(map(str, steps))
