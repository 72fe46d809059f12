"""Draws the next step from those that an operator could try. It does no I/O."""

from collections.abc import Iterator
from random import Random

from .model import FIRST_BUCKET, Model, Role
from .steps import FILES, GRAMMAR, MARKS, Step, parse_step

# Steps that are seldom possible weigh more, and those that take long weigh less. Others weigh 2.
WEIGHTS = {
    "write": 5,
    "mark": 3,
    "mirror": 3,
    "promote": 4,
    "force": 8,
    "rejoin": 5,
    "stop": 3,
    "boot": 4,
    "roll-disk-back": 4,
    "recover": 8,
    "repair": 10,
    "remove": 1,
    "drill": 1,
    "wipe": 1,
    "destroy": 1,
    "move-backup": 1,
    "move-bucket": 0.6,
    "outage": 0.6,
}
# Other commands would only wait for their timeouts.
DURING_OUTAGE = ("repair", "stop", "boot", "promote", "force")


class Generator:
    """A seed gives the same history for as long as the same commands succeed."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        # Each seed favours some kinds, because an even mix seldom repeats one kind often enough.
        self._weights = {it: WEIGHTS.get(it, 2) * self._random.choice((1, 1, 3)) for it in GRAMMAR}
        self._last: Step | None = None

    def draw(self, model: Model, is_last: bool) -> Step:
        by_kind: dict[str, list[Step]] = {}
        for step in possible(model):
            ends_history = step.kind == "destroy" and step.subject == model.owner
            if step != self._last and (is_last or not ends_history):
                by_kind.setdefault(step.kind, []).append(step)
        [kind] = self._random.choices(list(by_kind), [self._weights[it] for it in by_kind])
        self._last = self._random.choice(by_kind[kind])
        return self._last


def possible(model: Model) -> list[Step]:
    """Includes mistakes that heliofs must reject, but no takeover while the owner runs."""
    if model.destroyed:
        return []
    if model.number == 1:
        volumes = ("fenced", "fenced encrypted", "unfenced", "unfenced encrypted")
        return [Step("format", tuple(it.split())) for it in volumes]
    texts = list(_on_volume(model))
    for name in model.sites:
        texts += [*_on_machine(model, name), *_on_cluster(model, name)]
    steps = map(parse_step, texts)
    return [it for it in steps if not model.outage or it.kind in DURING_OUTAGE]


def _on_volume(model: Model) -> Iterator[str]:
    if model.outage:
        yield "repair"
    yield "outage bucket"
    if model.fenced:
        yield "outage fence"
    if owner := model.running_owner:
        yield from (f"write {name}" for name in FILES)
        yield from (f"remove {name}" for name in model.allowed[0])
        yield from (f"mark {name}" for name in MARKS if name not in model.backup.marks)
        yield from ("move-bucket", "move-backup")
        if model.sites[owner].disk.tokens:
            yield "revoke"


def _on_machine(model: Model, name: str) -> Iterator[str]:
    site = model.sites[name]
    if site.disk.role is Role.EMPTY:
        return
    yield f"wipe {name}"
    if site.disk.role in (Role.DRILL, Role.DESTROYED):
        return
    yield f"stop {name}" if site.up else f"boot {name}"
    yield f"save-disk {name} alone"
    if name == model.running_owner:
        yield f"save-disk {name} member"
    if site.saved:
        yield f"roll-disk-back {name}"


def _on_cluster(model: Model, name: str) -> Iterator[str]:
    site, owner = model.sites[name], model.running_owner
    role = site.disk.role
    moments = [it for mark in model.backup.marks for it in (mark, f"@{mark}")]
    moments += ["latest"] * max(1, len(moments))
    if role is Role.EMPTY:
        yield from (f"drill {name} {moment}" for moment in moments)
        if owner:
            for bucket in ("shared", "replica"):
                yield f"mirror {name} {bucket}"
                if model.can_mirror_mutually:
                    yield f"mirror {name} {bucket} mutual"
        else:
            ways = ["plain", "sure"]
            ways += ["data-bucket"] if model.backup.bucket else []
            ways += ["first-bucket"] if model.bucket != FIRST_BUCKET else []
            yield from (f"recover {name} {moment} {how}" for moment in moments for how in ways)
    if not site.serves:
        return
    yield from (f"gc {name} plain", f"destroy {name} plain", f"destroy {name} force")
    if role is Role.DRILL:
        return
    if name == owner:
        yield f"gc {name} sure"
    elif owner:
        if role is not Role.MIRROR or site.disk.mirror_of != owner:
            yield f"rejoin {name}"
    else:
        yield f"force {name} sure"
        if model.fenced or role is Role.SOURCE:
            yield f"force {name} plain"
        if role is Role.SOURCE:
            yield f"force {name} take-back"
    sources = [it for it in model.sites.values() if it.up and it.disk.role is Role.SOURCE]
    if role is Role.MIRROR and sources:
        yield f"promote {name}"
    if role is Role.SOURCE and model.can_recover_in_place and owner in (name, None):
        yield from (f"recover-in-place {name} {moment}" for moment in moments)
