"""The rules about the volume's one history: who writes it, and what it and its backup contain."""

import re
from collections.abc import Iterator, Sequence

from .. import shell
from ..facts import UNREADABLE, Observation, Outcome, Tree, is_readable, show_tree
from ..model import COUNTED_LOSS, Model, Role
from ..steps import Step
from .violation import LINEAGE_DELAY, PATIENCE, Violation

# What the lab prints when it repeats a command with the flag that its hint suggests.
FOLLOWED_HINT = "following the hint"


def check(model: Model, step: Step, outcome: Outcome, seen: Observation) -> Iterator[Violation]:
    yield from _mutual(model, seen)
    if model.destroyed:
        for name in seen.writers:
            if not model.sites[name].uninformed:
                message = f"{name} writes a destroyed volume"
                yield Violation("one-writer", message, f"! writable {name}", LINEAGE_DELAY)
        return
    yield from _one_writer(model, seen)
    yield from _files(model, outcome, seen)
    yield from _bytes(model, seen)
    yield from _clients(model, seen)
    yield from _times(seen)
    yield from _moments(model, seen)
    yield from _tokens(model, step, outcome, seen)
    yield from _announcements(model, step, outcome, seen)
    yield from _progress(model, step, outcome, seen)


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


def _files(model: Model, outcome: Outcome, seen: Observation) -> Iterator[Violation]:
    if model.bucket_is_down:
        return
    for name, visit in seen.visits.items():
        site = model.sites[name]
        if name == model.owner:
            if visit.tree is not None or not model.outage:
                rule = "hints" if FOLLOWED_HINT in outcome.output else "files"
                yield from _compare(rule, name, visit.tree, model.allowed, f"visit {name}")
        elif name in model.drills:
            yield from _compare("files", name, visit.tree, model.drills[name], f"visit {name}")
        elif visit.writable and not (model.owner or site.uninformed or visit.tree in model.allowed):
            message = f"{name} acknowledges writes, and {_difference(visit.tree, model.allowed)}"
            assertion = f"! writable {name} || {shell.shows(model.allowed, f'visit {name}')}"
            yield Violation("files", message, assertion, LINEAGE_DELAY)


def _bytes(model: Model, seen: Observation) -> Iterator[Violation]:
    """This holds at any site, however far behind it is, and during any outage."""
    reads = {f"visit {name}": it.tree for name, it in seen.visits.items()}
    reads |= {f"revisit {name}": tree for name, tree in seen.cached.items()}
    reads |= {shell.use(name): it.tree for name, it in seen.clients.items()}
    for command, tree in reads.items():
        for file, version in (tree or {}).items():
            if version != UNREADABLE and (file, version) not in model.written:
                message = f"`{command}` read other bytes than those of {file}, without an error"
                shown = f"! prints 'files:.* {file}={version}( .*)?' {command}"
                yield Violation("bytes", message, shown)


def _clients(model: Model, seen: Observation) -> Iterator[Violation]:
    owner = model.running_owner
    if model.outage or owner not in seen.writers:
        return
    for name, client in seen.clients.items():
        sites, command = model.clients[name], shell.use(name)
        if owner not in sites or any(model.sites[it].uninformed for it in sites):
            continue
        if client.tree not in model.allowed:
            message = f"the mount of {name} {_difference(client.tree, model.allowed)}"
            yield Violation("clients", message, shell.shows(model.allowed, command), PATIENCE)
        elif not client.writable:
            message = f"the mount of {name} rejects writes, although it names the owner {owner}"
            yield Violation("clients", message, f"prints writable {command}", PATIENCE)


def _times(seen: Observation) -> Iterator[Violation]:
    """Every clock is right again at the end of its step."""
    for name, visit in seen.visits.items():
        if not visit.timely:
            message = f"a new file at {name} does not have the present time"
            yield Violation("times", message, f"! prints mistimed visit {name}", LINEAGE_DELAY)


def _moments(model: Model, seen: Observation) -> Iterator[Violation]:
    for moment, tree in seen.moments.items():
        rule = "files" if moment == "latest" else "marks"
        command = shell.past(model, moment)
        yield from _compare(rule, f"the backup at {moment}", tree, model.trees_at(moment), command)


def _tokens(model: Model, step: Step, outcome: Outcome, seen: Observation) -> Iterator[Violation]:
    grace = LINEAGE_DELAY if step.kind == "roll-disk-back" else 0
    for name, visit in seen.visits.items():
        for token in sorted(visit.accepted_tokens & model.sites[name].disk.revoked):
            message = f"{name} accepts the revoked {token}"
            yield Violation("tokens", message, f"! accepts {name} {token}", grace)
        if outcome.ok and step.kind == "recover" and step.arguments[:2] == (name, "latest"):
            for token in sorted(set(model.sites[name].disk.tokens) - visit.accepted_tokens):
                message = f"{name} was recovered without {token}"
                yield Violation("tokens", message, f"accepts {name} {token}", LINEAGE_DELAY)


def _announcements(
    model: Model, step: Step, outcome: Outcome, seen: Observation
) -> Iterator[Violation]:
    if not model.owner or model.owner not in seen.visits:
        return
    visit = seen.visits[model.owner]
    if model.fenced and visit.responds and not visit.fenced and "fence store" not in outcome.output:
        kept = f"""prints '.*"fence_store": [^n].*' heliofs config ${model.owner}/vol --json"""
        message = f"`{step}` removed the fence store without saying so"
        yield Violation("fence", message, f"grep 'fence store' said || {kept}")
    if not model.has_backup:
        return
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
    if "former" in step.arguments and (not outcome.ok or FOLLOWED_HINT in outcome.output):
        message = f"`{step}` did not adopt the volume's own bucket: {outcome.reason}"
        yield Violation(
            "adoption", message, f"((step_status == 0)) && ! grep '{FOLLOWED_HINT}' said"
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
        grace = 0 if is_readable(tree) else PATIENCE
        yield Violation(
            rule, f"{what} {_difference(tree, allowed)}", shell.shows(allowed, command), grace
        )


def _difference(tree: Tree | None, allowed: Sequence[Tree]) -> str:
    if tree is None:
        return "cannot be read"
    expected = " or ".join(dict.fromkeys(f"`{show_tree(it)}`" for it in allowed))
    return f"has `{show_tree(tree)}` instead of {expected}"
