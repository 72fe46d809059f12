"""The steps that an operator could try in a given state. It does no I/O."""

from collections.abc import Iterator
from itertools import product

from .model import FIRST_BUCKET, Model, Role
from .steps import FILES, MARKS, Step, parse_step

# Other commands would only wait for their timeouts.
DURING_OUTAGE = ("repair", "stop", "boot", "promote", "force")
FORMAT_OPTIONS = ("encrypted", "no-backup", "read-only", "three")
WITH_BROKEN_REPLICA = ("repair", "write", "compact")


def possible(model: Model) -> list[Step]:
    """Includes mistakes that heliofs must reject, but no takeover with a false consent."""
    if model.destroyed or model.survivor:
        return []
    if model.number == 1:
        forms = _variants(("format fenced", "format unfenced"), *FORMAT_OPTIONS)
        return list(map(parse_step, forms))
    texts = [*_on_volume(model), *_on_clients(model)]
    for name in model.sites:
        texts += [*_on_machine(model, name), *_on_nodes(model, name), *_on_cluster(model, name)]
        texts += _on_replica(model, name)
    steps = map(parse_step, texts)
    if model.broken_replica:
        return [it for it in steps if it.kind in WITH_BROKEN_REPLICA]
    return [it for it in steps if not model.outage or it.kind in DURING_OUTAGE]


def can_heal(model: Model) -> bool:
    """Which copy replaces a lost owner is the operator's decision, which `status` cannot make."""
    last = model.last_owner
    return last is not None and model.sites[last].disk.role is Role.SOURCE


def _variants(beginnings: tuple[str, ...], *options: str) -> Iterator[str]:
    return map(" ".join, product(beginnings, *(("", it) for it in options)))


def _on_volume(model: Model) -> Iterator[str]:
    if model.outage or model.broken_replica:
        yield "repair"
    if can_heal(model) and not model.has_faults:
        yield "heal"
    yield "outage bucket"
    if model.fenced:
        yield "outage fence"
    if owner := model.running_owner:
        yield from (f"write {name}" for name in FILES)
        yield from (f"remove {name}" for name in model.allowed[0])
        yield from ("compact", "move-bucket")
        if model.has_backup:
            yield from (f"mark {name}" for name in MARKS if name not in model.backup.marks)
            yield "move-backup"
        if model.sites[owner].disk.tokens:
            yield "revoke"


def _on_clients(model: Model) -> Iterator[str]:
    for client in (*model.sites, "all"):
        if client in model.clients:
            yield f"detach {client}"
        elif model.running_owner and any(model.sites[it].up for it in model.named_by(client)):
            yield f"attach {client}"


def _on_machine(model: Model, name: str) -> Iterator[str]:
    site = model.sites[name]
    if site.disk.role is Role.EMPTY:
        return
    copies = [it for it in model.named_by("all") if it != name]
    if model.has_backup or copies:
        yield f"wipe {name}"
    if site.disk.role in (Role.DRILL, Role.DESTROYED):
        return
    if site.up:
        yield f"stop {name}"
    yield from _starts(model, "restart" if site.up else "boot", name)
    yield f"save-disk {name} alone"
    if name == model.running_owner and site.region.size == 1:
        yield f"save-disk {name} member"
    if name == model.running_owner and site.region.size == 3 and not site.degraded:
        yield from _variants((f"save-disk {name} staggered",), "elected")
    if name == model.running_owner or (site.up and site.disk.role is Role.MIRROR):
        yield from (f"clock {name} ahead", f"clock {name} behind")
    if site.saved:
        yield f"roll-disk-back {name}"


def _on_nodes(model: Model, name: str) -> Iterator[str]:
    """At most one of the three nodes is down or behind, which a cluster must survive."""
    site = model.sites[name]
    if not site.serves or site.region.size < 3:
        return
    if site.degraded:
        yield from _starts(model, "boot-node", name)
        return
    for role in ("leader", "follower"):
        yield from (f"stop-node {name} {role}", f"save-node {name} {role}")
    yield from (f"lead {name} {slot}" for slot in (1, 2, 3))
    if site.has_node_image:
        yield f"restore-node {name}"


def _starts(model: Model, kind: str, name: str) -> Iterator[str]:
    yield f"{kind} {name}"
    if model.sites[name].disk.role is Role.MIRROR:
        yield f"{kind} {name} bare"


def _mirrors(model: Model, name: str) -> Iterator[str]:
    region = model.sites[name].region
    options = ["chained"] if model.relay_for(name) else []
    options += ["mutual"] if model.can_mirror_mutually else []
    # The other sites keep the addresses that they were given, so a site keeps its size.
    options += [] if region.size else ["three"]
    yield from _variants((f"mirror {name} shared",), *options)
    yield from _variants((f"mirror {name} replica",), "s3", "slow", *options)
    if model.has_replica_uses:
        forms = (f"mirror {name} replica on-demand", f"mirror {name} replica s3 on-demand")
        yield from _variants(forms, *options)
    in_use = {model.bucket, *(it.region.bucket for it in model.sites.values() if it.exists)}
    if region.bucket and region.bucket not in in_use:
        yield from _variants((f"mirror {name} former",), "slow", *options)


def _on_replica(model: Model, name: str) -> Iterator[str]:
    site, owner = model.sites[name], model.running_owner
    if not (owner and site.serves and site.disk.role is Role.MIRROR and site.disk.replica):
        return
    if site.disk.complete & set(model.allowed[0].items()) and not model.has_faults:
        yield f"disaster {name}"
    if site.disk.slow or site.disk.on_demand:
        return
    yield f"throttle {name}"
    # The source bucket must have everything, and no other site may depend on this one.
    is_leaf = all(model.middle_of(it) != name for it in model.sites)
    is_direct = site.disk.mirror_of == owner and not model.sites[owner].disk.slow
    is_current = site.disk.shown == len(model.trees) - 1 and not model.forked
    can_keep = model.has_replica_uses and site.region.bucket not in model.kept
    if can_keep and is_direct and is_current and not (model.has_faults or model.has_lost_objects):
        yield f"keep {name}"
    if site.disk.replica == "s3" and is_leaf and is_direct and is_current and not model.has_faults:
        yield from (f"break-replica {name} {fault}" for fault in ("down", "full", "denied"))


def _on_cluster(model: Model, name: str) -> Iterator[str]:
    site, owner = model.sites[name], model.running_owner
    role = site.disk.role
    moments = [it for mark in model.backup.marks for it in (mark, f"@{mark}")]
    moments += ["latest"] * max(1, len(moments))
    if role is Role.EMPTY:
        # A mount that names this site would take the drill copy for the volume.
        if model.has_backup and not any(name in it for it in model.clients.values()):
            yield from (f"drill {name} {moment}" for moment in moments)
        if owner:
            yield from _mirrors(model, name)
            # Somebody brings the first region back, and does not know of the promotion.
            is_promoted = model.takeovers == 1 and model.sites[owner].disk.replica
            if is_promoted and model.has_backup and not model.sites["a"].exists:
                yield f"recover {name} latest first-bucket"
        elif model.has_backup:
            ways = ["plain", "sure"]
            ways += ["data-bucket"] if model.backup.bucket else []
            ways += ["first-bucket"] if model.bucket != FIRST_BUCKET else []
            yield from (f"recover {name} {moment} {how}" for moment in moments for how in ways)
    if not site.serves:
        return
    yield from (f"gc {name} plain", f"destroy {name} plain", f"destroy {name} force")
    if role is Role.DRILL:
        return
    if name == owner:
        yield f"gc {name} sure"
    elif owner:
        if role is not Role.MIRROR or site.disk.mirror_of != owner:
            yield f"rejoin {name}"
        if role is Role.MIRROR:
            yield f"retire {name}"
        middle = model.middle_of(name)
        if middle and not model.sites[middle].up:
            yield f"force {name} sure"
    else:
        yield f"force {name} sure"
        if model.fenced or role is Role.SOURCE:
            yield f"force {name} plain"
        if role is Role.SOURCE:
            yield f"force {name} take-back"
    sources = [it for it in model.sites.values() if it.up and it.disk.role is Role.SOURCE]
    if role is Role.MIRROR and sources:
        yield f"promote {name}"
    can_roll = model.has_backup and model.can_recover_in_place
    if role is Role.SOURCE and can_roll and owner in (name, None):
        yield from (f"recover-in-place {name} {moment}" for moment in moments)
