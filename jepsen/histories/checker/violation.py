"""A broken rule, and how long the rules may stay broken."""

from dataclasses import dataclass

# The documented seconds until a leader notices that it is behind or succeeded, and until `status`
# notices a problem.
LINEAGE_DELAY = 15
HEALTH_DELAY = 60
# How long something that must work may fail, for example while a lease runs out.
PATIENCE = 45
# `status` may take its whole delay before it suggests the repair.
LIVENESS_DELAY = HEALTH_DELAY + 15


@dataclass(frozen=True)
class Violation:
    rule: str
    message: str
    # A command of the lab that fails for as long as the violation lasts.
    assertion: str
    # It is a failure if an observation that begins this many seconds after the step still has it.
    grace: int = 0
