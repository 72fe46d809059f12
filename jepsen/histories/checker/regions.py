"""The rules about what the regions report of themselves, and about their return to service."""

from collections.abc import Iterator

from .. import shell
from ..facts import Observation, Visit, is_readable
from ..model import Model, Role
from ..steps import Step
from .violation import HEALTH_DELAY, LIVENESS_DELAY, PATIENCE, Violation

# A mirror may round its lag, or have stored it in whole seconds.
LAG_TOLERANCE = 1


def check(model: Model, step: Step, seen: Observation) -> Iterator[Violation]:
    if model.destroyed:
        return
    for name, visit in seen.visits.items():
        yield from _health(model, name, visit)
        yield from _redundancy(model, name, visit)
        yield from _lag(model, name, seen)
        yield from _divergence(model, name, visit)
    if step.kind == "heal":
        yield from _liveness(model, seen)


def _health(model: Model, name: str, visit: Visit) -> Iterator[Violation]:
    if not visit.healthy:
        return
    role = model.sites[name].disk.role
    if not is_readable(visit.tree):
        fault, cure = "is not readable", f"readable {name}"
    elif role is Role.SOURCE and not visit.writable:
        fault, cure = "is not writable", f"writable {name}"
    elif not visit.level:
        fault, cure = "one of its nodes is down or behind", f"level {name}"
    elif role in (Role.SOURCE, Role.DRILL):
        return
    elif model.is_isolated(name):
        fault, cure = "it is a mirror, and no source runs", "false"
    elif not visit.caught_up and not any(it.uninformed for it in model.sites.values()):
        fault, cure = f"does not follow {model.owner}", f"caught_up {name} {model.owner}"
    else:
        return
    message = f"{name} reports no problem, but {fault}"
    yield Violation("health", message, f"! healthy {name} || {cure}", HEALTH_DELAY)


def _redundancy(model: Model, name: str, visit: Visit) -> Iterator[Violation]:
    """No step takes a second node away, so a cluster that runs always has a majority."""
    if not visit.responds:
        yield Violation("redundancy", f"{name} has no leader", f"responds {name}", PATIENCE)
    elif not visit.level and not model.sites[name].degraded:
        message = f"a running node of {name} does not catch up"
        yield Violation("redundancy", message, f"level {name}", HEALTH_DELAY)


def _lag(model: Model, name: str, seen: Observation) -> Iterator[Violation]:
    visit = seen.visits[name]
    site, report = model.sites[name], visit.replication
    if site.disk.role is not Role.MIRROR or not report or report.lag is None:
        return
    origin = report.source
    middle = seen.visits.get(origin or "")
    if origin and middle and middle.replication and model.sites[origin].disk.role is Role.MIRROR:
        origin = middle.replication.source
    source = model.sites[origin] if origin else None
    if source and not source.serves and source.silent_since is not None:
        since, why = source.silent_since, f"has had no news of {origin}"
    elif (
        model.owner
        and report.source == model.owner
        and model.unchanged_since is not None
        and is_readable(visit.tree)
        and visit.tree not in (model.trees[-1], *model.allowed)
    ):
        since, why = model.unchanged_since, "has lacked a commit"
    else:
        return
    age = visit.began - since
    if report.lag < age - LAG_TOLERANCE:
        message = f"{name} reports a lag of {report.lag:.1f} s, but {why} for {age:.1f} s"
        yield Violation("lag", message, f"lags {name} {age - LAG_TOLERANCE:.1f}")


def _divergence(model: Model, name: str, visit: Visit) -> Iterator[Violation]:
    """No step damages a disk, so only a source that reuses positions explains a difference."""
    if visit.replication and visit.replication.diverged and not model.forked:
        message = f"{name} reports that its records differ from the source's"
        assertion = f"""! heliofs mirror status ${name}/vol --json | grep '"diverged_at": "'"""
        yield Violation("divergence", message, assertion)


def _liveness(model: Model, seen: Observation) -> Iterator[Violation]:
    def violation(message: str, assertion: str) -> Violation:
        suggested = [it for visit in seen.visits.values() for it in visit.suggestions]
        message += f"; `status` suggests {', '.join(f'`{it}`' for it in suggested) or 'nothing'}"
        return Violation("liveness", message, assertion, LIVENESS_DELAY)

    writer = model.owner or model.last_owner
    if seen.writers != [writer]:
        others = "".join(f" && ! writable {it}" for it in seen.writers if it != writer)
        message = f"the regions that write are [{', '.join(seen.writers)}] instead of [{writer}]"
        yield violation(message, f"writable {writer}{others}")
        return
    for name, visit in seen.visits.items():
        if model.sites[name].disk.role is Role.DRILL:
            continue
        if not visit.caught_up:
            message = f"{name} does not catch up with {writer}"
            yield violation(message, shell.catches_up(model, name))
        elif visit.tree not in model.allowed:
            message = f"a new mount of {name} does not read every file"
            yield violation(message, shell.shows(model.allowed, f"visit {name}"))
