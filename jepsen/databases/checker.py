"""Decides whether a query's result agrees with the transactions that were sent. It has no I/O."""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

EVERY_ROW = range(2**31)


@dataclass(frozen=True)
class Write:
    """A transaction, which inserts rows with the given IDs and digests.

    Without an acknowledgement its outcome is unknown, because a commit that reports an error may
    still have taken effect.
    """

    rows: dict[int, str]
    sent: float
    acknowledged: float | None = None


@dataclass(frozen=True)
class Read:
    """A successful query for the IDs in `span`, and the IDs and digests that it returned."""

    span: range
    rows: Sequence[tuple[int, str]]
    began: float
    ended: float


def digest(body: str) -> str:
    """The same as `md5` in PostgreSQL."""
    return hashlib.md5(body.encode(), usedforsecurity=False).hexdigest()


def violations(writes: Iterable[Write], read: Read) -> list[str]:
    """Describes each rule that the read breaks."""
    counts = Counter(row for row, _ in read.rows)
    sent: dict[int, str] = {}
    missing: list[int] = []
    torn: list[int] = []
    for write in writes:
        if write.sent > read.ended:
            continue
        wanted = {row: content for row, content in write.rows.items() if row in read.span}
        sent |= wanted
        absent = [row for row in wanted if row not in counts]
        if write.acknowledged is not None and write.acknowledged <= read.began:
            missing += absent
        elif len(absent) < len(wanted):
            torn += absent
    wrong: dict[str, Collection[int]] = {
        "acknowledged rows are missing": missing,
        "rows are missing from transactions that are partly visible": torn,
        "rows have the wrong content": {row for row, it in read.rows if sent.get(row, it) != it},
        "rows were never sent or not asked for": counts.keys() - sent.keys(),
        "rows appear more than once": [row for row, count in counts.items() if count > 1],
    }
    return [f"{rule} ({len(rows)}): {_some(rows)}" for rule, rows in wrong.items() if rows]


def as_prefix(writes: Iterable[Write], read: Read) -> Read:
    """A snapshot was taken no earlier than the last transaction that it contains was sent."""
    found = {row for row, _ in read.rows}
    sent = (it.sent for it in writes if not found.isdisjoint(it.rows))
    return replace(read, began=max([read.began, *sent]))


def _some(rows: Collection[int], shown: int = 8) -> str:
    return ", ".join([*map(str, sorted(rows)[:shown]), *["…"] * (len(rows) > shown)])
