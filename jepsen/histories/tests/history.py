"""Histories whose outcomes and observations a test makes up."""

from dataclasses import replace
from typing import Any

from ..checker import Violation, check
from ..choices import possible
from ..facts import Observation, Outcome, Tree, Visit
from ..model import Model
from ..steps import SITES, parse_step

OLD, NEW = {"f1": "2"}, {"f1": "6"}
COUNTED = "this drops 9 commits that the backup has"
# It stands for the tokens that the site has not revoked.
VALID = frozenset({"valid"})


def writes(tree: Tree | None, **more: Any) -> Visit:
    return Visit(tree, writable=True, **{"accepted_tokens": VALID, **more})


class History:
    """It begins with a file at `a`, and a mark if the volume has a backup."""

    def __init__(self, fenced: bool = False, backup: bool = True, three: bool = False) -> None:
        self.model = Model()
        self.violations: list[Violation] = []
        options = ("" if backup else " no-backup") + (" three" if three else "")
        self.good(f"format {'' if fenced else 'un'}fenced{options}", a=writes({}, fenced=fenced))
        self.good("write f1", a=writes(OLD, fenced=fenced))
        self.good("mark m1" if backup else "gc a plain", a=writes(OLD, fenced=fenced))

    def broken(self, text: str, ok: bool = True, said: str = "", **facts: Any) -> list[str]:
        """The facts are the visits by site, and the other fields of an observation."""
        step, outcome = parse_step(text), Outcome(ok, said)
        assert step in possible(self.model), step
        self.model.apply(step, outcome)
        visits = {name: self._with_tokens(name, facts.pop(name)) for name in SITES if name in facts}
        seen = self.model.excuse(Observation(visits, **facts))
        self.violations = check(self.model, step, outcome, seen)
        self.model.learn(seen)
        return [it.rule for it in self.violations]

    def good(self, text: str, **facts: Any) -> "History":
        assert not self.broken(text, **facts), self.violations
        return self

    def _with_tokens(self, name: str, visit: Visit) -> Visit:
        if visit.accepted_tokens != VALID:
            return visit
        return replace(visit, accepted_tokens=frozenset(self.model.sites[name].disk.tokens))


def mirrored() -> History:
    return History().good("mirror b replica", a=writes(OLD), b=Visit(OLD))


def lagging_mirror() -> History:
    history = mirrored().good("stop b", a=writes(OLD)).good("write f1", a=writes(NEW))
    return history.good("stop a").good("boot b", b=Visit(OLD))


def old_disk() -> History:
    history = History().good("save-disk a member", a=writes(OLD)).good("revoke", a=writes(OLD))
    return history.good("write f1", a=writes(NEW))
