"""Formats the results as Markdown."""

import shlex
from collections import Counter
from collections.abc import Iterable, Sequence
from statistics import geometric_mean

from .results import Results, machine
from .rows import ROWS, Row
from .settings import BUILDS, LATENCY
from .workloads import commits, scale

NAMES = {
    "heliofs": "heliofs",
    "other": "other",
    "encrypted": "encrypted",
    "deferred": "deferred",
    "etcd": "etcd",
    "juicefs": "JuiceFS",
    "tuned": "tuned JuiceFS",
    "replicated": "tuned JuiceFS on etcd",
    "null": "null FUSE",
    "verifying": "verifying FUSE",
    "streaming": "streaming FUSE",
    "local": "local",
}
FILE_SYSTEMS = ("heliofs", "other", "juicefs")
USAGE_DIGITS = {"workload_cpu_seconds": 2, "cpu_seconds": 2, "fetched_mib": 0, "requests": 0}
LATENCY_DIGITS = {"median_ms": 2, "p99_ms": 2, "per_second": 0, "node_peak_mib": 0}
FLOOD_DIGITS = {"files": 0, "inline_mib": 0, "node_mib": 0, "node_peak_mib": 0}
SPACE_COLUMNS = {
    "total_mib": "Total",
    "segments_mib": "Segments",
    "trash_mib": "Of these, trash",
    "log_mib": "Backup log",
    "checkpoints_mib": "Checkpoints",
}
SAVED = "†"
ABSENT = "-"


def render(results: Results) -> str:
    parts = [
        comparison(results),
        limits(results),
        programs(results, "programs", "Program"),
        programs(results, "further", "Further program"),
        single_commits(results),
        latency(results),
        long_flood(results),
        space(results),
        memory(results),
        growth(results),
        provenance(results),
    ]
    return "\n\n".join(part for part in parts if part)


def comparison(results: Results) -> str:
    systems = present(results, FILE_SYSTEMS)
    rows = [row for row in ROWS if any(results.of(system, row.label) for system in systems)]
    if not rows:
        return ""
    has_other = "other" in systems
    header = ["Workload", *(f"{NAMES[system]}, s" for system in systems), "Speed-up"]
    header += ["Speed-up of other"] * has_other
    header += ["Target", "Limit", "Workload CPU, s", "Mount CPU, s", "MiB fetched", "Requests"]
    lines = []
    for row in rows:
        line = [row.label, *(value(results, system, row.label) for system in systems)]
        ours = speed_up(results, "heliofs", row.label)
        line.append(f"**{ours}**" if misses_target(results, row) else ours)
        line += [speed_up(results, "other", row.label)] * has_other
        line += [f"{row.target:g}" + ", no more CPU" * row.limits_cpu, limit(results, row)]
        for name, digits in USAGE_DIGITS.items():
            line.append(" / ".join(value(results, it, row.label, name, digits) for it in systems))
        lines.append(line)
    order = " / ".join(NAMES[system] for system in systems)
    return (
        f"{table(header, lines)}\n\n"
        "The speed-up is JuiceFS's time divided by that of heliofs, and is bold if it misses the "
        f"target. The last four columns show {order}."
    )


def misses_target(results: Results, row: Row) -> bool:
    ours, theirs = (results.median(system, row.label) for system in ("heliofs", "juicefs"))
    if ours is None or theirs is None:
        return False
    our_cpu, their_cpu = (
        results.median(system, row.label, "cpu_seconds") or 0 for system in ("heliofs", "juicefs")
    )
    return theirs / ours < row.target or (row.limits_cpu and our_cpu > their_cpu)


def speed_up(results: Results, system: str, label: str) -> str:
    ours, theirs = results.median(system, label), results.median("juicefs", label)
    if ours is None or theirs is None:
        return ABSENT
    return f"{theirs / ours:.2f}{mark(results, label, system, 'juicefs')}"


def limit(results: Results, row: Row) -> str:
    ratio = speed_up(results, row.reference, row.label)
    return ratio if ratio == ABSENT else f"{ratio} ({NAMES[row.reference]})"


def limits(results: Results) -> str:
    lines = [
        [row.label, NAMES[row.reference], value(results, row.reference, row.label)]
        for row in ROWS
        if results.of(row.reference, row.label)
    ]
    return table(["Limits", "System", "Seconds"], lines)


def programs(results: Results, group: str, title: str) -> str:
    trials = [trial for trial in results.trials if trial.group == group]
    if not trials:
        return ""
    # A trial has either all samples or none, so every mean covers the same programs.
    labels = list(trials[0].samples)
    systems = [system for system in NAMES if results.of(system, labels[0])]

    def mean(system: str) -> str:
        medians = (results.median(system, label) for label in labels)
        seconds = geometric_mean(median for median in medians if median is not None)
        return f"{seconds:,.3f}{mark(results, labels[0], system)}"

    lines = [[label, *(value(results, system, label) for system in systems)] for label in labels]
    lines.append(["Geometric mean", *map(mean, systems)])
    times = table([title, *(f"{NAMES[system]}, s" for system in systems)], lines)
    # The peak after the last program covers the whole trial.
    peaks = ", ".join(
        f"{NAMES[system]} {value(results, system, labels[-1], 'node_peak_mib', 0)} MiB"
        for system in systems
        if system in BUILDS
    )
    return f"{times}\n\nNode peak RSS: {peaks}." if peaks else times


def samples_of(results: Results, group: str) -> list[tuple[str, str]]:
    """Each label of a group with each system that has measured it, in the order of the run."""
    trials = [trial for trial in results.trials if trial.group == group]
    return list(dict.fromkeys((label, it.system) for it in trials for label in it.samples))


def single_commits(results: Results) -> str:
    measured = samples_of(results, "commits")
    columns = {"median_ms": 3, "p99_ms": 3, "per_second": 0}
    lines = [
        [label, NAMES[system], *(value(results, system, label, *it) for it in columns.items())]
        for label, system in measured
    ]
    times = table(["Commits", "System", "Median, ms", "p99, ms", "Per second"], lines)
    commit = results.median("heliofs", commits.COMMIT, "median_ms")
    parts = commits.LIMIT.items()
    least = sum(count * (results.median("null", it, "median_ms") or 0) for it, count in parts)
    if not commit or not least:
        return times
    return f"{times}\n\nOne commit takes {commit / least:.1f} times its limit of {least:.3f} ms."


def latency(results: Results) -> str:
    header = ["Latency", "System", "Median, ms", "p99, ms", "Per second", "Node peak RSS, MiB"]
    return table(header, lines_with(results, LATENCY_DIGITS))


def long_flood(results: Results) -> str:
    header = ["Long flood", "System", "Files", "Inline, MiB", "Node RSS, MiB", "Node peak RSS, MiB"]
    return table(header, lines_with(results, FLOOD_DIGITS))


def space(results: Results) -> str:
    header = ["Added to the bucket, MiB", "System", *SPACE_COLUMNS.values()]
    return table(header, lines_with(results, dict.fromkeys(SPACE_COLUMNS, 1)))


def lines_with(results: Results, digits: dict[str, int]) -> list[list[str]]:
    """A line for each sample that has all of these values."""
    measured = dict.fromkeys(
        (label, trial.system)
        for trial in results.trials
        if trial.group in (*LATENCY, "space")
        for label, sample in trial.samples.items()
        if digits.keys() <= sample.keys()
    )
    lines = []
    for label, system in measured:
        values = [value(results, system, label, *column) for column in digits.items()]
        lines.append([label, NAMES[system], *values])
    return lines


def memory(results: Results) -> str:
    measured = samples_of(results, "memory")
    lines = []
    for label, system in measured:
        # A bound must hold in every round, so a median would hide what matters.
        peak = max(trial.samples[label]["peak_mib"] for trial in results.of(system, label))
        line = [label, NAMES[system]]
        line += [value(results, system, label, name, 0) for name in ("buffer_mib", "idle_mib")]
        line += [f"{peak:,.0f}{mark(results, label, system)}", value(results, system, label)]
        lines.append(line)
    header = ["Memory", "System", "Configured, MiB", "Idle RSS, MiB", "Peak RSS, MiB", "Seconds"]
    return table(header, lines)


def growth(results: Results) -> str:
    lines = []
    steps = (scale.labels(results.conditions, factor).values() for factor in scale.FACTORS)
    for small, large in zip(*steps):
        for system in FILE_SYSTEMS:
            before, after = results.median(system, small), results.median(system, large)
            if before is not None and after is not None:
                seconds = [value(results, system, label) for label in (small, large)]
                ratio = f"{after / before:.1f}{mark(results, small, system)}"
                lines.append([small, NAMES[system], *seconds, ratio])
    return table(["Scale", "System", "1x, s", "10x, s", "Growth (10 is linear)"], lines)


def provenance(results: Results) -> str:
    it = results.conditions
    bucket = f"{it.get_ms:g} {it.put_ms:g} {it.mb_per_second:g}"
    volume = f"TRASH_DAYS={it.trash_days} ENCRYPT={it.encrypt:d}"
    memory = f"SETTLE={it.settle_seconds} RESIDENT={it.resident:d}"
    sizes = f"NODES={it.nodes} PROGRAMS_SCALE={it.programs_scale}"
    lines = [
        f"- Machine: {machine()}.",
        f'- Settings: `{volume} BUCKET="{bucket}" {sizes} {memory}`.',
    ]
    for command, flags in (("mount", it.mount_flags), ("meta", it.node_flags)):
        if flags:
            lines.append(f"- Extra flags of `heliofs {command}`: `{shlex.join(flags)}`.")
    for system in present(results, NAMES):
        for is_saved in (False, True):
            trials = [t for t in results.trials if (t.system, t.is_saved) == (system, is_saved)]
            if not trials:
                continue
            counts = sorted(set(Counter(trial.group for trial in trials).values()))
            rounds = " or ".join(map(str, counts)) + (" round" if counts == [1] else " rounds")
            versions = sorted({trial.version for trial in trials if trial.version})
            facts = ", ".join([*versions, rounds])
            if is_saved:
                since = min(trial.started for trial in trials)
                facts += f". Figures with {SAVED} use results saved on {since}, not from this run"
            lines.append(f"- {NAMES[system]}: {facts}.")
    return "\n".join(lines)


def present(results: Results, systems: Iterable[str]) -> list[str]:
    return [name for name in systems if any(trial.system == name for trial in results.trials)]


def value(results: Results, system: str, label: str, name: str = "seconds", digits: int = 3) -> str:
    median = results.median(system, label, name)
    return ABSENT if median is None else f"{median:,.{digits}f}{mark(results, label, system)}"


def mark(results: Results, label: str, *systems: str) -> str:
    return SAVED * any(trial.is_saved for system in systems for trial in results.of(system, label))


def table(header: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Pads the columns, so that the table is also readable in a terminal."""
    if not lines:
        return ""
    widths = [max(map(len, column)) for column in zip(header, *lines)]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]

    def padded(line: Sequence[str]) -> str:
        cells = [line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:])]
        return f"| {' | '.join(cells)} |"

    return "\n".join(map(padded, [header, rule, *lines]))
