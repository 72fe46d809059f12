"""Reads the JSON of `status` and `mirror status`, from any release. It does no I/O."""

import json
import re
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

from .facts import Replication
from .steps import SITES

QUOTED_COMMAND = re.compile(r"`(heliofs [^`]+)`")


@dataclass(frozen=True)
class Report:
    fenced: bool
    bucket: str | None
    # One line for each problem, for the log.
    problems: tuple[str, ...]
    suggestions: tuple[str, ...]


def site_at(url: str) -> str | None:
    """The last digit of a node's port is the number of its site."""
    match = re.match(r"helio://127\.0\.0\.1:70[012]([123])\b", url)
    return SITES[int(match[1]) - 1] if match else None


def parse(output: str) -> Report | None:
    """Returns None if no leader has responded."""
    report = _load(output)
    if not isinstance(report, dict) or not report.get("leader") or report.get("volumes") is None:
        return None
    volume: dict[str, Any] = next((it for it in report["volumes"] if it["name"] == "vol"), {})
    problems = [
        it
        for it in report.get("problems", [])
        if it["level"] != "notice" and it["volume"] in (None, "vol")
    ]
    return Report(
        fenced=bool(volume.get("fence_store")),
        bucket=PurePath(volume["bucket"]).name if volume else None,
        problems=tuple(f"{it['level']}: {it['title']}. {it['detail']}" for it in problems),
        suggestions=tuple(dict.fromkeys(line for it in problems for line in _commands(it))),
    )


def parse_replication(output: str) -> Replication | None:
    """Returns None if the cluster does not list the volume as a mirror."""
    rows = _load(output)
    for row in rows if isinstance(rows, list) else []:
        if row["volume"] == "vol":
            is_known = row.get("lag_known", True) and row.get("lag_ms") is not None
            return Replication(
                lag=row["lag_ms"] / 1000 if is_known else None,
                source=site_at(row.get("source") or ""),
                diverged=row.get("diverged_at") is not None,
            )
    return None


def _commands(problem: dict[str, Any]) -> list[str]:
    texts = " ".join(it for it in problem.values() if isinstance(it, str))
    return [*(it["line"] for it in problem["commands"]), *QUOTED_COMMAND.findall(texts)]


def _load(output: str) -> Any:
    try:
        return json.loads(output)
    except ValueError:
        return None
