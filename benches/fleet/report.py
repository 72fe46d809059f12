"""Holds the result of a row, and renders all of them as Markdown tables."""

import dataclasses
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from .bench import Bench
from .meter import ROLES, Cost


@dataclass
class Result:
    """A row fills this in as it goes, so that a failure keeps what was measured before."""

    verdict: str = "not run"
    measured: str = ""
    errors: list[str] = field(default_factory=list)
    figures: dict[str, float] = field(default_factory=dict)
    costs: list[Cost] = field(default_factory=list)

    def judge(self, is_met: bool, measured: str) -> None:
        self.verdict, self.measured = "met" if is_met else "missed", measured

    def write(self, path: Path) -> None:
        path.write_text(json.dumps(dataclasses.asdict(self)))

    @staticmethod
    def read(path: Path) -> "Result":
        if not path.exists():
            return Result()
        saved = json.loads(path.read_text())
        return Result(**{**saved, "costs": [Cost(**cost) for cost in saved["costs"]]})


@dataclass(frozen=True)
class Row:
    run: Callable[[Bench, Result], None]
    situation: str
    target: str
    needs_clients: bool = True


def render(results: Mapping[str, Result], rows: Mapping[str, Row]) -> str:
    targets = [["Row", "Situation", "Target at full size", "Measured", "Result"]]
    costs = [["Operation", "Count", "Seconds", *(f"{it.capitalize()} CPU µs" for it in ROLES)]]
    costs[0] += ["Bytes to clients", "Bytes on the network", "Cores busy", "Runnable threads"]
    figures = [["Row", "Figure", "Value"]]
    errors = [["Row", "Errors", "First error"]]
    for name, result in results.items():
        row = rows[name]
        targets.append([name, row.situation, row.target, result.measured, result.verdict])
        costs += map(cells, result.costs)
        figures += ([name, label, number(value)] for label, value in result.figures.items())
        if result.errors:
            errors.append([name, str(len(result.errors)), " ".join(result.errors[0].split())])
    return "\n".join(table(it) for it in (targets, costs, figures, errors) if len(it) > 1)


def cells(cost: Cost) -> list[str]:
    cpu = [cost.cpu[role] * 1e6 if role in cost.cpu else None for role in ROLES]
    totals = [*cpu, cost.client_bytes, cost.network_bytes]
    each = ["" if it is None or not cost.count else number(it / cost.count) for it in totals]
    load = [f"{cost.busy:.0%}", number(cost.runnable)]
    return [cost.operation, number(cost.count), number(cost.seconds), *each, *load]


def number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def table(lines: list[list[str]]) -> str:
    head, *body = lines
    return "".join(f"| {' | '.join(line)} |\n" for line in [head, ["---"] * len(head), *body])
