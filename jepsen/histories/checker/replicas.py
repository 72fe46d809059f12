"""The rules about replica buckets: what they preserve, and what their faults may cost."""

from collections.abc import Iterator

from .. import shell
from ..facts import Observation, Outcome, is_readable
from ..model import Model
from .violation import HEALTH_DELAY, PATIENCE, Violation


def check(model: Model, seen: Observation) -> Iterator[Violation]:
    for name, visit in seen.visits.items():
        if visit.healthy and visit.caught_up and visit.complete is False:
            message = f"{name} reports no problem, but its replica bucket is not being filled"
            assertion = f"! healthy {name} || caught_up {name} {model.owner} --data"
            yield Violation("copying", message, assertion, HEALTH_DELAY)
        if name == model.broken_replica and not is_readable(visit.tree):
            message = f"{name} cannot be read, although the source bucket works"
            yield Violation("fallback", message, f"readable {name}", PATIENCE)


def kept(model: Model, seen: Observation) -> Iterator[Violation]:
    """This holds whatever has become of the clusters and of the other buckets."""
    for bucket, tree in seen.kept.items():
        if tree != model.kept[bucket]:
            message = f"the backup in {bucket} no longer restores the moment when it was turned on"
            assertion = shell.shows([model.kept[bucket]], shell.kept(bucket))
            yield Violation("kept", message, assertion, PATIENCE)


def survival(model: Model, name: str, outcome: Outcome, seen: Observation) -> Iterator[Violation]:
    """After a disaster, the other rules have no owner to compare with."""
    if not outcome.ok:
        return
    disk, tree = model.sites[name].disk, seen.visits[name].tree or {}
    unchanged = set(model.allowed[0].items()) & set(model.trees[disk.shown].items())
    for file, version in sorted(disk.complete & unchanged - set(tree.items())):
        message = f"{file} was complete at {name} and has not changed, but it was lost with the source"
        assertion = f"prints 'files:.* {file}={version}( .*)?' visit {name}"
        yield Violation("survival", message, assertion, PATIENCE)
