"""Chooses among the commands that `status` suggests, as an operator would. It does no I/O."""

import shlex
from collections import Counter
from dataclasses import dataclass

from . import shell
from .facts import Observation
from .model import Model
from .status import site_at
from .steps import Step

# A command may fail while a cluster starts, but one that needs more attempts is no repair.
ATTEMPTS = 3
# For the model, these commands change no more than `heal` does.
UPKEEP = ("mirror reload", "mirror resume", "mirror worker", "mirror bucket")
ONLY_LOOK = {"--dry-run", "--help", "--watch"}


@dataclass(frozen=True)
class Advice:
    command: str
    # The step that has the same effect on the model.
    step: Step


class Operator:
    """Knows the sites' addresses and which site owns the volume, but no repair of their own."""

    def __init__(self) -> None:
        self._attempts: Counter[tuple[str, str]] = Counter()

    def choose(self, model: Model, seen: Observation) -> Advice | None:
        """Takes turns among the suggestions, so that one that does not help hides no other."""
        options = {
            (name, line): advice
            for name, visit in seen.visits.items()
            for line in visit.suggestions
            if self._attempts[name, line] < ATTEMPTS and (advice := complete(model, name, line))
        }
        if not options:
            return None
        choice = min(options, key=lambda it: self._attempts[it])
        self._attempts[choice] += 1
        return options[choice]


def complete(model: Model, name: str, line: str) -> Advice | None:
    """Fills in the addresses. Returns None if the command repairs nothing, or does not apply."""
    try:
        program, *words = shlex.split(line)
    except ValueError:
        return None
    verb, arguments = " ".join(words[:2]), words[2:]
    if program != "heliofs" or ONLY_LOOK.intersection(arguments):
        return None
    target = f"${name}/vol"
    if arguments and not arguments[0].startswith("-"):
        given = arguments.pop(0)
        target = shlex.quote(given) if site_at(given) else target
    # Taking the volume from a running owner is a decision, and not a repair.
    may_take_over = model.owner is None and name == model.last_owner
    more = ""
    if verb == "mirror rejoin" and model.owner:
        step = Step("rejoin", (name,))
        more = f"--of {_successor(model, arguments)} --export tail{model.number}.json"
    elif verb == "backup recover" and "--in-place" in arguments and may_take_over:
        step = Step("recover-in-place", (name, "latest"))
        more = shell.buckets(model, step)
    elif verb == "mirror promote" and "--force" in arguments and may_take_over:
        step = Step("force", (name, "sure"))
    elif verb in UPKEEP:
        step = Step("heal")
        more = "--once" if verb == "mirror worker" and "--once" not in arguments else ""
    else:
        return None
    parts = ("heliofs", verb, target, shlex.join(arguments), more)
    return Advice(" ".join(filter(None, parts)), step)


def _successor(model: Model, arguments: list[str]) -> str:
    """Takes `--of` out of the arguments. The owner replaces a placeholder or a site that is gone."""
    if "--of" in arguments:
        index = arguments.index("--of")
        given = "".join(arguments[index + 1 : index + 2])
        del arguments[index : index + 2]
        if site_at(given) in model.named_by("all"):
            return shlex.quote(given)
    return f"${model.owner}/vol"
