"""Runs one history, and checks the rules after each step."""

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event

from . import shell
from .advice import Operator
from .checker import LINEAGE_DELAY, Violation, check
from .choices import possible
from .facts import Observation, Outcome
from .generator import Generator
from .model import Model
from .steps import Step
from .world import Inconclusive, World, open_world

# It yields each step after the model has applied the one before.
Source = Callable[[Model], Iterator[Step]]


def drawn(seed: int, length: int) -> Source:
    return lambda model: Generator(seed).history(model, length)


def replayed(steps: Sequence[Step]) -> Source:
    """Skips the steps that are not possible, so that any part of a history is a history."""
    return lambda model: (step for step in steps if step in possible(model))


@dataclass
class Result:
    directory: Path
    steps: list[Step] = field(default_factory=list)
    rejected: list[tuple[Step, str]] = field(default_factory=list)
    script: list[str] = field(default_factory=list)
    violation: Violation | None = None
    # Why the history has no verdict.
    error: str | None = None

    def discard(self) -> None:
        shutil.rmtree(self.directory)


@dataclass(frozen=True)
class Runner:
    program: Path
    directory: Path
    ignored: frozenset[str]
    interrupted: Event = field(default_factory=Event)

    def run(self, name: str, source: Source) -> Result:
        result = Result(Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self.directory)))
        with open_world(self.program, result.directory) as world:
            try:
                self._run_steps(world, source, result)
            except Inconclusive as error:
                result.error = str(error)
            result.script = world.script
        return result

    def _run_steps(self, world: World, source: Source, result: Result) -> None:
        model = Model(
            world.can_recover_in_place(), world.can_mirror_mutually(), world.has_replica_uses()
        )
        for step in source(model):
            self._pause(0)
            result.steps.append(step)
            outcome = world.perform(str(step), shell.commands(model, step))
            if not outcome.ok:
                result.rejected.append((step, outcome.reason))
            model.apply(step, outcome)
            result.violation = self._settle(world, model, step, outcome)
            if result.violation:
                world.script += [
                    "",
                    *shell.comment(result.violation.message),
                    result.violation.assertion,
                ]
                return

    def _settle(self, world: World, model: Model, step: Step, outcome: Outcome) -> Violation | None:
        """Observes until all rules hold, or until one is still broken after its grace period."""
        ended = time.monotonic()
        world.replicate(model)
        first_round: int | None = None
        operator = Operator()
        while True:
            waited = time.monotonic() - ended
            if first_round is not None:
                world.script[first_round:] = [f"sleep {waited:.0f}"]
            seen = model.excuse(world.observe(model, step))
            violations = [
                it for it in check(model, step, outcome, seen) if it.rule not in self.ignored
            ]
            urgent = min(violations, key=lambda it: it.grace, default=None)
            may_repair = step.kind == "heal" and (not urgent or urgent.grace > 0)
            if may_repair and (followed := self._follow_advice(world, model, operator, seen)):
                outcome = Outcome(True, outcome.output + followed.output)
                ended, first_round = time.monotonic(), None
                self._pause(1)
                continue
            # A writer becomes the owner only once it has had the time to notice that it is not.
            is_claimed = model.owner is None and seen.writers and not model.survivor
            grace = urgent.grace if urgent else LINEAGE_DELAY if is_claimed else 0
            if waited >= grace:
                if urgent:
                    return urgent
                break
            first_round = first_round or len(world.script)
            self._pause(min(1 + waited / 2, ended + grace - time.monotonic()))
        model.learn(seen)
        if model.running_owner and seen.backed_up:
            model.bucket, model.backup.bucket = world.buckets(model, model.running_owner)
        return None

    def _follow_advice(
        self, world: World, model: Model, operator: Operator, seen: Observation
    ) -> Outcome | None:
        advice = operator.choose(model, seen)
        if not advice:
            return None
        outcome = world.perform("`status` suggests this", [f"try insist {advice.command}"])
        model.apply(advice.step, outcome)
        return outcome

    def _pause(self, seconds: float) -> None:
        if self.interrupted.wait(seconds):
            raise Inconclusive("the run was interrupted")
