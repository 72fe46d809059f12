"""Compares an observation with the model. It does no I/O."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from . import shell
from .facts import UNREADABLE, Observation, Outcome, Tree, show_tree
from .model import COUNTED_LOSS, Model, Role
from .steps import Step

RULES = (
    "one-writer",
    "files",
    "marks",
    "tokens",
    "health",
    "fence",
    "loss-count",
    "progress",
    "mutual",
)

# The documented seconds until a leader notices that it is behind or succeeded, and until `status`
# notices a problem.
LINEAGE_DELAY = 15
HEALTH_DELAY = 60
# How long something that must work may fail, for example while a lease runs out.
PATIENCE = 45


@dataclass(frozen=True)
class Violation:
    rule: str
    message: str
    # A command of the lab that fails for as long as the violation lasts.
    assertion: str
    # It is a failure if an observation that begins this many seconds after the step still has it.
    grace: int = 0


def check(model: Model, step: Step, outcome: Outcome, seen: Observation) -> list[Violation]:
    """The model has applied the step, and has not learned from the observation yet."""
    if model.destroyed:
        return [
            Violation(
                "one-writer", f"{it} writes a destroyed volume", f"! writable {it}", LINEAGE_DELAY
            )
            for it in seen.writers
            if not model.sites[it].uninformed
        ] + list(_mutual(model, seen))
    return [
        *_one_writer(model, seen),
        *_files(model, seen),
        *_moments(model, seen),
        *_tokens(model, step, seen),
        *_health(model, seen),
        *_announcements(model, step, outcome, seen),
        *_progress(model, step, outcome, seen),
        *_mutual(model, seen),
    ]


def _mutual(model: Model, seen: Observation) -> Iterator[Violation]:
    for volume in seen.unreplicated:
        writer, mirror = model.mutual[volume]
        message = f"a file that is written to {volume} at {writer} cannot be read at {mirror}"
        yield Violation("mutual", message, shell.replicates(model, volume), PATIENCE)


def _one_writer(model: Model, seen: Observation) -> Iterator[Violation]:
    writers = [it for it in seen.writers if not model.sites[it].uninformed]
    # An owner that is down still counts, because it will return without the other one's writes.
    rightful = model.owner or next(iter(writers), None)
    if model.fenced or not model.bucket_is_down:
        for name in writers:
            if name != rightful:
                message = f"{name} acknowledges writes, although {rightful} owns the volume"
                yield Violation("one-writer", message, f"! writable {name}", LINEAGE_DELAY)


def _files(model: Model, seen: Observation) -> Iterator[Violation]:
    if model.bucket_is_down:
        return
    for name, visit in seen.visits.items():
        site = model.sites[name]
        if name == model.owner:
            if visit.tree is not None or not model.outage:
                yield from _compare("files", name, visit.tree, model.allowed, f"visit {name}")
        elif name in model.drills:
            yield from _compare("files", name, visit.tree, model.drills[name], f"visit {name}")
        elif visit.writable and not (model.owner or site.uninformed or visit.tree in model.allowed):
            message = f"{name} acknowledges writes, and {_difference(visit.tree, model.allowed)}"
            assertion = f"! writable {name} || {shell.shows(model.allowed, f'visit {name}')}"
            yield Violation("files", message, assertion, LINEAGE_DELAY)


def _moments(model: Model, seen: Observation) -> Iterator[Violation]:
    for moment, tree in seen.moments.items():
        rule = "files" if moment == "latest" else "marks"
        command = shell.past(model, moment)
        yield from _compare(rule, f"the backup at {moment}", tree, model.trees_at(moment), command)


def _tokens(model: Model, step: Step, seen: Observation) -> Iterator[Violation]:
    grace = LINEAGE_DELAY if step.kind == "roll-disk-back" else 0
    for name, visit in seen.visits.items():
        for token in sorted(visit.accepted_tokens & model.sites[name].disk.revoked):
            message = f"{name} accepts the revoked {token}"
            yield Violation("tokens", message, f"! accepts {name} {token}", grace)


def _health(model: Model, seen: Observation) -> Iterator[Violation]:
    for name, visit in seen.visits.items():
        if not _is_readable(visit.tree):
            lacking = "readable"
        elif model.sites[name].disk.role is Role.SOURCE and not visit.writable:
            lacking = "writable"
        else:
            continue
        if visit.healthy:
            message = f"{name} reports no problem, but is not {lacking}"
            yield Violation(
                "health", message, f"! healthy {name} || {lacking} {name}", HEALTH_DELAY
            )


def _announcements(
    model: Model, step: Step, outcome: Outcome, seen: Observation
) -> Iterator[Violation]:
    if not model.owner or model.owner not in seen.visits:
        return
    visit = seen.visits[model.owner]
    if model.fenced and not visit.fenced and "fence store" not in outcome.output:
        kept = f"""prints '.*"fence_store": [^n].*' heliofs config ${model.owner}/vol --json"""
        message = f"`{step}` removed the fence store without saying so"
        yield Violation("fence", message, f"grep 'fence store' said || {kept}")
    took_over = outcome.ok and step.kind in ("force", "recover", "recover-in-place")
    dropped = visit.tree in model.trees and visit.tree not in model.trees[model.backup.disk.shown :]
    told = COUNTED_LOSS
    if step.kind == "force":
        # A promotion is not given the credentials of another region's buckets.
        told += f"|/{model.backup_bucket} cannot be read"
    if took_over and dropped and not model.bucket_is_down and not re.search(told, outcome.output):
        message = f"`{step}` dropped commits that the backup has without saying how many"
        yield Violation("loss-count", message, f"grep -E '{told}' said")


def _progress(model: Model, step: Step, outcome: Outcome, seen: Observation) -> Iterator[Violation]:
    """Without this rule, a program that rejects everything would pass."""
    if model.outage:
        return
    if owner := model.running_owner:
        if owner not in seen.writers:
            yield Violation(
                "progress", f"the owner {owner} rejects writes", f"writable {owner}", PATIENCE
            )
        elif not seen.backed_up:
            yield Violation(
                "progress", f"the backup of {owner} has stopped", f"backed_up {owner}", PATIENCE
            )
    if not outcome.ok and _must_succeed(model, step):
        yield Violation(
            "progress", f"`{step}` failed: {outcome.output.strip()}", "((step_status == 0))"
        )


def _must_succeed(model: Model, step: Step) -> bool:
    if step.kind == "destroy":
        return model.sites[step.subject].disk.role is Role.DRILL
    if step.kind not in ("drill", "recover", "recover-in-place"):
        return False
    if not model.backup.current or step.arguments[1].lstrip("@") not in (
        "latest",
        *model.backup.promised,
    ):
        return False
    is_alone = not any(site.serves for name, site in model.sites.items() if name != step.subject)
    if step.kind == "recover":
        return is_alone and "sure" in step.arguments
    return step.kind == "drill" or step.subject == model.owner


def _compare(
    rule: str, what: str, tree: Tree | None, allowed: Sequence[Tree], command: str
) -> Iterator[Violation]:
    if tree not in allowed:
        # An error may pass, but the wrong files are never acceptable.
        grace = 0 if _is_readable(tree) else PATIENCE
        yield Violation(
            rule, f"{what} {_difference(tree, allowed)}", shell.shows(allowed, command), grace
        )


def _is_readable(tree: Tree | None) -> bool:
    return tree is not None and UNREADABLE not in tree.values()


def _difference(tree: Tree | None, allowed: Sequence[Tree]) -> str:
    if tree is None:
        return "cannot be read"
    expected = " or ".join(dict.fromkeys(f"`{show_tree(it)}`" for it in allowed))
    return f"has `{show_tree(tree)}` instead of {expected}"
