"""Runs commands on real processes in a lab, and observes the clusters as their clients do."""

import json
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

from . import shell, status
from .facts import Observation, Outcome, Tree, Visit, parse_tree
from .model import Model, Role
from .steps import Step

LAB = Path(__file__).resolve().parent / "lab" / "run"
# From here on, an exit status means a panic, a timeout or a signal.
ABNORMAL = 101


class Inconclusive(Exception):
    """The history cannot continue, because the state of the lab is unknown."""


class World:
    def __init__(self, lab: "subprocess.Popen[bytes]", directory: Path, log: TextIO) -> None:
        self._lab, self._directory, self._log = lab, directory, log
        self._began = time.monotonic()
        # The commands that may have changed something, which therefore reproduce the history.
        self.script: list[str] = []

    def can_recover_in_place(self) -> bool:
        return "--in-place" in self._require(
            "heliofs backup recover --help | grep -oE -- '--[a-z-]+' | xargs"
        )

    def can_mirror_mutually(self) -> bool:
        return self._run("heliofs meta --help | grep -e --mirror-tls-ca", quiet=True).ok

    def has_replica_uses(self) -> bool:
        return self._run("heliofs mirror bucket --help | grep -e on-demand", quiet=True).ok

    def perform(self, title: str, commands: Sequence[str]) -> Outcome:
        self.script += ["", f"# {title}"]
        print(f"\n# {title}", file=self._log)
        outcome = Outcome(True)
        for command in commands:
            self.script.append(command)
            if command.startswith("try "):
                outcome = self._run(command)
                if not outcome.ok:
                    self.script += shell.comment(outcome.output)
            else:
                self._require(command)
        return outcome

    def replicate(self, model: Model) -> None:
        """Gives running mirrors the time to catch up. The model relies only on what they show."""
        owner = model.running_owner
        if not owner or model.outage or model.destroyed:
            return
        for name in sorted(model.sites, key=lambda it: model.sites[it].disk.chained):
            site = model.sites[name]
            if site.up and site.disk.role is Role.MIRROR:
                fill = f" && fill_replica {name}" if _can_fill(model, name) else ""
                self._record(f"caught_up {name} {owner}{fill} || true")

    def observe(self, model: Model, step: Step) -> Observation:
        clients = {
            name: self._use(shell.use(name))
            for name, sites in model.clients.items()
            if model.running_owner in sites or all(model.sites[it].serves for it in sites)
        }
        # The owner comes last, so that the mirrors are seen before its probe gives them a backlog.
        serving = [name for name, site in model.sites.items() if site.serves]
        serving.sort(key=lambda it: (it == model.owner, model.sites[it].disk.chained))
        visits = {name: self._visit(model, step, name) for name in serving}
        unreplicated = tuple(
            volume
            for volume, sites in model.mutual.items()
            if all(model.sites[it].up for it in sites)
            and not self._record(shell.replicates(model, volume)).ok
        )
        seen = Observation(visits, backed_up=False, unreplicated=unreplicated, clients=clients)
        if not (model.bucket_is_down or model.destroyed or model.survivor):
            cached = {it: parse_tree(self._record(f"revisit {it}").output) for it in seen.writers}
            seen = self._with_backup(model, replace(seen, cached=cached))
        broken = model.sites[model.broken_replica].region.bucket if model.broken_replica else None
        gone = set(model.kept) - {model.sites[model.survivor].region.bucket} if model.survivor else ()
        readable = (it for it in model.kept if it not in (model.outage, broken, *gone))
        kept = {it: parse_tree(self._run(shell.kept(it)).output) for it in readable}
        return replace(seen, kept=kept, ended=time.monotonic())

    def buckets(self, model: Model, site: str) -> tuple[str, str | None]:
        """The volume's bucket and the backup's separate one, as an operator would note them."""
        data = Path(self._json(f"heliofs config ${site}/vol")["bucket"]).name
        if not model.has_backup:
            return data, None
        [backup] = self._json(f"heliofs backup status ${site}/vol")
        return data, Path(backup["bucket"]).name if backup["separate_bucket"] else None

    def _visit(self, model: Model, step: Step, name: str) -> Visit:
        site, owner, began = model.sites[name], model.running_owner, time.monotonic()
        level = site.region.size == 1 or (not site.degraded and self._run(f"level {name}").ok)
        health = self._run(f"healthy {name} 2>/dev/null", quiet=True)
        report = status.parse(health.output)
        if not report:
            self._log.write(health.output)
            return Visit(None, responds=False, level=level, caught_up=False)
        print(*report.problems, sep="\n", end="\n" if report.problems else "", file=self._log)
        replication, caught_up, complete = None, True, None
        if name != owner and site.disk.role is not Role.DRILL:
            mirror = self._run(f"heliofs mirror status ${name}/vol --json 2>/dev/null", quiet=True)
            replication = status.parse_replication(mirror.output)
            print(replication, file=self._log)
            # The wait is long where it fails, so it is left out unless a rule depends on it.
            if owner and step.kind == "heal":
                caught_up = self._record(shell.catches_up(model, name)).ok
            elif owner and health.ok:
                caught_up = self._run(f"caught_up {name} {owner}").ok
            is_partial = site.disk.slow or site.disk.on_demand
            if owner and site.disk.replica and not (is_partial or model.outage):
                complete = self._run(f"caught_up {name} {owner} --data").ok
        tokens = sorted(site.disk.revoked) + (site.disk.tokens if step.kind == "recover" else [])
        return replace(
            self._use(f"visit {name}"),
            healthy=health.ok,
            fenced=report.fenced,
            accepted_tokens=frozenset(it for it in tokens if self._run(f"accepts {name} {it}").ok),
            level=level,
            caught_up=caught_up,
            complete=complete,
            replication=replication,
            bucket=report.bucket,
            suggestions=report.suggestions,
            began=began,
        )

    def _use(self, command: str) -> Visit:
        output = self._record(command).output
        lines = output.splitlines()
        return Visit(parse_tree(output), writable="writable" in lines, timely="mistimed" not in lines)

    def _with_backup(self, model: Model, seen: Observation) -> Observation:
        writers = [name for name in seen.writers if model.owner in (name, None)]
        if not model.has_backup:
            return replace(seen, backed_up=bool(writers))
        backed_up = bool(writers) and self._record(f"backed_up {writers[0]}").ok
        moments = self._moments(model) if backed_up or model.backup.current else {}
        return replace(seen, moments=moments, backed_up=backed_up)

    def _moments(self, model: Model) -> dict[str, Tree | None]:
        marks = set(model.backup.promised)
        if marks != set(model.backup.marks):
            listing = self._run(
                f"heliofs backup list {shell.backup(model)} --json 2>/dev/null", quiet=True
            )
            if listing.ok:
                marks |= {it["name"] for it in json.loads(listing.output)["marks"]} & set(
                    model.backup.marks
                )
        # Mounting the past is the most expensive check, so names and times take turns.
        moments = [f"@{it}" if model.number % 2 else it for it in sorted(marks)]
        if not model.running_owner:
            moments.append("latest")
        return {it: parse_tree(self._run(shell.past(model, it)).output) for it in moments}

    def _json(self, command: str) -> Any:
        output = self._run(f"{command} --json 2>/dev/null", quiet=True).output
        try:
            return json.loads(output)
        except ValueError as error:
            raise Inconclusive(f"`{command} --json` printed no JSON") from error

    def _record(self, command: str) -> Outcome:
        self.script.append(command)
        return self._run(command)

    def _require(self, command: str) -> str:
        outcome = self._run(command)
        if not outcome.ok:
            raise Inconclusive(f"`{command}` failed: {outcome.output.strip()}")
        return outcome.output

    def _run(self, command: str, quiet: bool = False) -> Outcome:
        """Every function of the lab has a time limit, so this needs none."""
        assert self._lab.stdin and self._lab.stdout
        print(f"[{time.monotonic() - self._began:.1f} s] {command}", file=self._log, flush=True)
        try:
            self._lab.stdin.write(f"{{ {command}; }} >output 2>&1; echo $?\n".encode())
            code = int(self._lab.stdout.readline())
        except (BrokenPipeError, ValueError) as error:
            raise Inconclusive("the lab has ended; see history.log") from error
        output = (self._directory / "output").read_text(errors="replace")
        self._log.write(("" if quiet else output) + (f"(status {code})\n" if code else ""))
        if code >= ABNORMAL and command.startswith(("try heliofs", "try insist")):
            raise Inconclusive(f"`{command}` crashed or timed out: {output.strip()}")
        return Outcome(code == 0, output)


def _can_fill(model: Model, name: str) -> bool:
    """A worker would otherwise run until its time limit."""
    middle = model.middle_of(name)
    waits = middle is not None and (model.sites[middle].disk.slow or not model.sites[middle].up)
    return not (model.sites[name].disk.slow or waits or name == model.broken_replica)


@contextmanager
def open_world(program: Path, directory: Path) -> Iterator[World]:
    """The lab ends when its input closes, so nothing is left running even if this process dies."""
    command = ["env", f"HELIOFS={program}", str(LAB), str(directory)]
    with (
        (directory / "history.log").open("a") as log,
        subprocess.Popen(
            command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log
        ) as lab,
    ):
        yield World(lab, directory, log)
