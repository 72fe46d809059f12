"""Compares an observation with the model. It does no I/O."""

from ..facts import Observation, Outcome
from ..model import Model
from ..steps import Step
from . import regions, replicas, volume
from .violation import HEALTH_DELAY, LINEAGE_DELAY, Violation

__all__ = ["HEALTH_DELAY", "LINEAGE_DELAY", "RULES", "Violation", "check"]

RULES = (
    "one-writer",
    "files",
    "bytes",
    "hints",
    "adoption",
    "clients",
    "times",
    "marks",
    "tokens",
    "fence",
    "loss-count",
    "progress",
    "mutual",
    "health",
    "redundancy",
    "lag",
    "divergence",
    "liveness",
    "survival",
    "copying",
    "fallback",
    "kept",
)


def check(model: Model, step: Step, outcome: Outcome, seen: Observation) -> list[Violation]:
    """The model has applied the step, and has not learned from the observation yet."""
    if model.survivor:
        return [*replicas.survival(model, model.survivor, outcome, seen), *replicas.kept(model, seen)]
    return [
        *volume.check(model, step, outcome, seen),
        *regions.check(model, step, seen),
        *replicas.check(model, seen),
        *replicas.kept(model, seen),
    ]
