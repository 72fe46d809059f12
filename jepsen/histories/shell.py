"""Translates steps into commands of the lab, and prints those as a script. It does no I/O."""

import shlex
from collections.abc import Sequence

from .facts import Tree, show_tree
from .model import FIRST_BUCKET, Model
from .steps import Step

SURE = " --i-know-the-source-is-dead"


def commands(model: Model, step: Step) -> list[str]:
    """heliofs may reject the command that begins with `try`. All others must succeed."""
    if step.kind == "attach":
        volumes = ",".join(f"${it}/vol" for it in model.named_by(step.subject))
        follow = "" if "," in volumes else " --follow-promotion"
        return [f"try attach mnt-{step.subject} 1G {volumes}{follow}"]
    if step.kind == "detach":
        return [f"detach mnt-{step.subject}"]
    sizing = []
    if "three" in step.arguments:
        sizing = [f"three_nodes {'a' if step.kind == 'format' else step.subject}"]
    if step.arguments and step.subject in model.sites:
        return sizing + _on_site(model, step)
    return sizing + _on_volume(model, step)


def _on_volume(model: Model, step: Step) -> list[str]:
    owner, number = model.owner, model.number
    match step.kind:
        case "format":
            is_s3 = "read-only" in step.arguments
            create = f"heliofs format $a/vol {_bucket(FIRST_BUCKET, is_s3)} --deletion-grace 1s"
            if is_s3:
                create = f"HELIOFS_READ_ONLY_SECRET_KEY=unused {create} --read-only-access-key reader"
            if "encrypted" in step.arguments:
                create = f"export HELIOFS_PASSPHRASE=for-tests; {create} --encrypt"
            lines = ["start_object_store", "build a", _grant(model, "a")]
            if step.subject == "fenced":
                create += " --fence-store $S3/fences --fence-lease 5s"
            if "no-backup" in step.arguments:
                return [*lines, f"{create} --no-backup"]
            return [*lines, create, _save_tokens(model, "a")]
        case "write":
            return [f"try change {owner} store {step.subject} {number}"]
        case "remove":
            return [f"try change {owner} erase {step.subject}"]
        case "compact":
            return [f"try heliofs compact ${owner}/vol"]
        case "mark":
            return [
                f"try heliofs backup mark ${owner}/vol {step.subject}",
                f"after_{step.subject}=$(now)",
            ]
        case "revoke":
            assert owner
            token = model.sites[owner].disk.tokens[-1]
            saving = [_save_tokens(model, owner)] if model.has_backup else []
            return [f"try heliofs admin delete token ${owner} {token}", *saving]
        case "move-bucket":
            return [f"try heliofs config ${owner}/vol --bucket ~/bucket{number}"]
        case "move-backup":
            return [
                f"try heliofs backup create ${owner}/vol --storage file --bucket ~/backup{number}"
            ]
        case "outage":
            # The lease must run out, or the outage would have no effect.
            if step.subject == "fence":
                return ["echo down >fences.fault", "sleep 5"]
            return [f"hide {model.bucket}"]
        case "repair" if model.broken_replica:
            return [f"repair_replica {model.sites[model.broken_replica].region.bucket}"]
        case "repair":
            return [
                "rm fences.fault" if model.outage == "fence" else f"await 10 unhide {model.outage}"
            ]
        case "heal":
            # A site that has been promoted and has copied everything has no limit to lift.
            return [
                f"unthrottle {name} || true" for name, it in model.sites.items() if it.disk.slow
            ]
    raise ValueError(f"`{step}` has no commands")


def _on_site(model: Model, step: Step) -> list[str]:
    name = step.subject
    volume, is_up = f"${name}/vol", model.sites[name].up
    sure = SURE if "sure" in step.arguments else ""
    stop, start = [f"stop {name}"] if is_up else [], [f"start {name}"]
    wipe = [*stop, *([f"abandon mnt-{name}"] if name in model.clients else []), f"rm -r {name}"]
    match step.kind:
        case "mirror":
            return [*stop, f"rm -rf {name}", *_mirror(model, step)]
        case "retire":
            return [
                f"try retire {name} {model.owner}",
                f"((step_status)) || {{ {'; '.join(wipe)}; }}",
            ]
        case "throttle":
            return [f"try throttle {name}"]
        case "keep":
            return [f"try keep {name} {model.owner} {model.sites[name].region.bucket}"]
        case "break-replica":
            bucket = model.sites[name].region.bucket
            return [
                f"break_replica {name} {bucket} {step.arguments[1]}",
                f"await 60 writable {model.owner}",
            ]
        case "disaster":
            return [
                *(f"stop {other}" for other, it in model.sites.items() if it.up and other != name),
                *(f"abandon mnt-{client} || true" for client in model.clients),
                f"lose_other_buckets {model.sites[name].region.bucket}",
                f"try heliofs mirror promote {volume} --force{SURE}",
            ]
        case "promote":
            return [f"try heliofs mirror promote {volume} --timeout 20s"]
        case "force" if "take-back" in step.arguments:
            return [f"try heliofs mirror promote {volume} --force{SURE} --even-if-superseded"]
        case "force":
            return [f"try heliofs mirror promote {volume} --force{sure}"]
        case "rejoin":
            return [
                f"try insist heliofs mirror rejoin {volume} --of ${model.owner}/vol --export tail{model.number}.json"
            ]
        case "stop":
            return stop
        case "boot" | "restart":
            return [*stop, f"start {' '.join(step.arguments)}"]
        case "stop-node" | "boot-node" | "save-node" | "restore-node":
            return [str(step).replace("-", "_")]
        case "lead":
            return [f"await 60 lead {' '.join(step.arguments)}"]
        case "clock":
            days = 30 if "ahead" in step.arguments else -30
            write = [f"await 60 writable {name}"] if name == model.owner else []
            return [*stop, f"start_with_clock {name} {days}", *write, f"correct_clock {name}"]
        case "wipe":
            return wipe
        case "save-disk" if "staggered" in step.arguments:
            return [f"stagger {name} {model.number} {' '.join(step.arguments[2:])}"]
        case "save-disk":
            lines = [
                *stop,
                f"rm -rf {name}.saved && cp -a {name} {name}.saved",
                *(start if is_up else []),
            ]
            if "member" in step.arguments:
                return [
                    f"add_node {name} {model.number}",
                    *lines,
                    f"remove_node {name} {model.number}",
                ]
            return lines
        case "roll-disk-back":
            lines = [*stop, f"rm -r {name} && cp -a {name}.saved {name}"]
            if model.sites[name].saved_as_member:
                lines.append(f"try raft_recover {name}")
            if model.sites[name].saved_staggered:
                return [*lines, f"start_staggered {name}"]
            return lines + start
        case "recover" | "recover-in-place" | "drill":
            flags = {"recover": sure, "recover-in-place": " --in-place", "drill": " --drill"}[
                step.kind
            ]
            if step.arguments[1] != "latest":
                flags += f" --at {_moment(step.arguments[1])}"
            target = volume if step.kind == "recover-in-place" else f"${name}"
            return [
                *([] if is_up else _rebuild(model, step)),
                f"try heliofs backup recover {target} {buckets(model, step)}{flags}",
            ]
        case "gc":
            return [f"try heliofs gc {volume} --delete{sure}"]
        case "destroy":
            return [
                f"try heliofs destroy {volume} --yes{' --force' if 'force' in step.arguments else ''}"
            ]
    raise ValueError(f"`{step}` has no commands")


def _mirror(model: Model, step: Step) -> list[str]:
    name, owner = step.subject, model.owner
    source = model.relay_for(name) if "chained" in step.arguments else owner
    # A mirror with one source would also take the other volumes that this source mirrors.
    followed = f"${source}/vol" if "chained" in step.arguments else f"${source}"
    lines = [f"build {name} --mirror-of {followed}", _grant(model, name)]
    lines.append(f"await 60 caught_up {name} {source}")
    if "mutual" in step.arguments:
        own = f"own{model.number}"
        lines += [
            f"heliofs format ${name}/{own} --storage file --bucket ~/{own} --no-backup",
            f"add_source {owner} {name}",
        ]
    if "shared" in step.arguments:
        return lines
    former = model.sites[name].region.bucket
    bucket = former if former and "former" in step.arguments else f"bucket{model.number}"
    give = f"heliofs mirror bucket ${name}/vol {_bucket(bucket, 's3' in step.arguments)}"
    give = f"try insist when_free {give}"
    if "on-demand" in step.arguments:
        give += " --copy on-demand"
    if "slow" not in step.arguments:
        return [*lines, give]
    reader = f"heliofs admin create token ${name}/vol --read-only >{name}/reader"
    return [*lines, f"{give} --copy-limit 1K", f"((step_status)) || {reader}"]


def _bucket(name: str, is_s3: bool) -> str:
    """Both kinds are the same directory."""
    return f"--storage s3 --bucket $S3/{name}" if is_s3 else f"--storage file --bucket ~/{name}"


def _rebuild(model: Model, step: Step) -> list[str]:
    """A lost region's empty nodes mirror the other volumes again, as their settings say."""
    name = step.subject
    sources = {
        volume: source
        for volume, source in model.sites[name].region.sources.items()
        if step.kind == "recover" and model.sites[source].up
    }
    flags = "".join(f" --mirror-of ${source}/{volume}" for volume, source in sources.items())
    loaded = (f"await 60 heliofs mirror token ${name}/{volume}" for volume in sources)
    return [f"build {name}{flags}", *loaded]


def _grant(model: Model, site: str) -> str:
    token = f"token{model.number}"
    return f"heliofs admin create token ${site} --for admin --name {token} >{token}"


def _save_tokens(model: Model, site: str) -> str:
    """The recovery point does not cover tokens, but a mark waits for the file that has them."""
    return f"await 45 heliofs backup mark ${site}/vol tokens{model.number}"


def buckets(model: Model, step: Step) -> str:
    if "first-bucket" in step.arguments:
        return f"~/{FIRST_BUCKET}"
    if model.backup.bucket and "data-bucket" not in step.arguments:
        return f"~/{model.bucket} ~/{model.backup.bucket}"
    return f"~/{model.bucket}"


def _moment(moment: str) -> str:
    return moment.replace("@", "$after_")


def backup(model: Model) -> str:
    """The arguments that name the backup: the owner if it runs, and otherwise the bucket."""
    if owner := model.running_owner:
        return f"${owner}/vol"
    return f"~/{model.backup_bucket} vol"


def past(model: Model, moment: str) -> str:
    return f"past {_moment(moment)} {backup(model)}"


def kept(bucket: str) -> str:
    return f"past $(cat kept-{bucket}) ~/{bucket} vol"


def catches_up(model: Model, name: str) -> str:
    """With its objects, unless some were deleted for good. The operator keeps a worker running."""
    wait = f"caught_up {name} {model.owner}"
    if model.has_lost_objects or model.sites[name].disk.on_demand:
        return wait
    return f"{wait} && {{ fill_replica {name}; {wait} --data; }}"


def use(client: str) -> str:
    return f"use mnt-{client}"


def replicates(model: Model, volume: str) -> str:
    return f"replicates {volume} {' '.join(model.mutual[volume])}"


def shows(allowed: Sequence[Tree], command: str) -> str:
    return f"prints '{'|'.join(dict.fromkeys(map(show_tree, allowed)))}' {command}"


def comment(text: str) -> list[str]:
    return [f"# {line}" for line in text.splitlines()]


def script(lab: str, program: str, title: str, lines: Sequence[str]) -> str:
    head = [
        "#!/usr/bin/env bash",
        *comment(title),
        "# Run this as root. It exits with status 1 while the fault exists.",
        f"HELIOFS=${{HELIOFS:-{shlex.quote(program)}}} {shlex.quote(lab)} <<'HISTORY'",
    ]
    return "\n".join([*head, *lines, "HISTORY", ""])
