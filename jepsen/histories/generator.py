"""Draws a history from the steps that are possible. It does no I/O."""

from collections.abc import Iterable, Iterator
from math import prod
from random import Random

from .choices import can_heal, possible
from .model import Model, Role
from .steps import GRAMMAR, Step

# Steps that are seldom possible weigh more, and those that take long weigh less. Others weigh 1.
WEIGHTS = {
    "write": 5,
    "mark": 1.5,
    "mirror": 3,
    "retire": 2,
    "compact": 2,
    "throttle": 3,
    "keep": 10,
    "break-replica": 20,
    "disaster": 0.5,
    "promote": 3,
    "force": 20,
    "rejoin": 8,
    "stop": 2,
    "boot": 5,
    "restart": 2,
    "wipe": 2,
    "save-disk": 3,
    "roll-disk-back": 8,
    "stop-node": 2,
    "boot-node": 5,
    "save-node": 3,
    "restore-node": 8,
    "lead": 0.5,
    "attach": 2,
    "detach": 0.5,
    "recover": 15,
    "repair": 20,
    "drill": 0.6,
    "destroy": 0.5,
    "move-backup": 0.6,
    "move-bucket": 0.5,
    "outage": 0.5,
    "heal": 0.6,
}
# The odds of a step with this argument against the same step without it.
ODDS = {
    "three": 0.4,
    "no-backup": 0.4,
    "read-only": 0.4,
    "mutual": 0.3,
    "slow": 0.5,
    "on-demand": 0.4,
    "s3": 3,
    "chained": 3,
    "former": 5,
    "sure": 2,
    "staggered": 2,
}
# The factor for the steps that lead to the next state of a deployment's life.
URGE = 5
BEGINS_WITH_MIRROR = 0.9
ENDS_WITH_DESTROY = 0.2
# This applies if a replica has complete files and a backlog.
ENDS_WITH_DISASTER = 0.7
# The steps that may be needed to find a new owner, as some takeovers are rightly rejected.
TAKEOVERS_MAX = 4


class Generator:
    """A seed gives the same history for as long as the same commands succeed."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        # Each seed favours some kinds, because an even mix seldom repeats one kind often enough.
        self._weights = {it: WEIGHTS.get(it, 1) * self._random.choice((1, 1, 3)) for it in GRAMMAR}
        self._last: Step | None = None

    def history(self, model: Model, length: int) -> Iterator[Step]:
        """The caller applies each step to the model before it takes the next one."""
        opening = ["format"]
        if self._random.random() < BEGINS_WITH_MIRROR:
            opening += ["mirror", "write"]
        for kind in opening[:length]:
            yield self._draw(model, _of_kinds(model, kind))
        for _ in range(length - len(opening)):
            if model.survivor:
                break
            steps = (it for it in possible(model) if not _destroys_volume(model, it))
            yield self._draw(model, (it for it in steps if it != self._last))
        yield from self._ending(model)

    def _ending(self, model: Model) -> Iterator[Step]:
        while steps := _of_kinds(model, "repair") or _of_kinds(model, "boot", "boot-node"):
            yield self._draw(model, steps)
        # No step follows a disaster, so it costs the least here.
        lagging = [it for it in _of_kinds(model, "disaster") if model.sites[it.subject].disk.slow]
        if lagging and self._random.random() < ENDS_WITH_DISASTER:
            yield from _of_kinds(model, "compact")
            yield self._draw(model, lagging)
            return
        for _ in range(TAKEOVERS_MAX):
            steps = _of_kinds(model, "force", "recover") or _of_kinds(model, "wipe")
            if steps and not can_heal(model):
                yield self._draw(model, steps)
        yield from _of_kinds(model, "heal")
        # A node shows its files only while it leads.
        yield from _of_kinds(model, "lead")
        steps = [it for it in possible(model) if _destroys_volume(model, it)]
        if steps and self._random.random() < ENDS_WITH_DESTROY:
            yield self._draw(model, steps)

    def _draw(self, model: Model, steps: Iterable[Step]) -> Step:
        """A kind weighs as much as its heaviest step, however many variants it has."""
        by_kind: dict[str, dict[Step, float]] = {}
        for step in steps:
            variants = by_kind.setdefault(step.kind, {})
            odds = prod(ODDS.get(it, 1) for it in step.arguments)
            variants[step] = variants.get(step, 0) + odds * _urge(model, step)
        weights = [
            self._weights[kind] * max(_urge(model, it) for it in variants)
            for kind, variants in by_kind.items()
        ]
        [variants] = self._random.choices(list(by_kind.values()), weights)
        [self._last] = self._random.choices(list(variants), list(variants.values()))
        return self._last


def _urge(model: Model, step: Step) -> float:
    """A deployment tends to have a standby, to fail over to it, and to rebuild what it has lost."""
    standbys = [it for it in model.sites.values() if it.disk.role is Role.MIRROR]
    match step.kind:
        case "mirror":
            is_due = not standbys or not {"former", "chained"}.isdisjoint(step.arguments)
        case "promote":
            is_due = not model.takeovers
        case "stop" | "wipe":
            is_due = not model.takeovers and bool(standbys) and step.subject == model.owner
            is_due |= step.subject in map(model.middle_of, model.sites)
        case "keep":
            is_due = not model.kept
        case "throttle":
            is_due = bool(model.sites[step.subject].disk.complete) and bool(model.takeovers)
        case "save-disk":
            is_due = "staggered" in step.arguments and not model.sites[step.subject].saved
        case "roll-disk-back":
            is_due = model.sites[step.subject].saved_staggered and not model.forked
        case _:
            is_due = False
    return URGE if is_due else 1


def _of_kinds(model: Model, *kinds: str) -> list[Step]:
    return [it for it in possible(model) if it.kind in kinds]


def _destroys_volume(model: Model, step: Step) -> bool:
    return step.kind == "destroy" and step.subject == model.owner
