"""Reduces a failing history to the steps that the failure needs. It does no I/O."""

from collections.abc import Callable, Iterator, Sequence

from .steps import Step

SIMPLER = {"fenced": "unfenced", "replica": "shared", "member": "alone"}
OPTIONAL = ("mutual", "three", "slow", "chained", "s3", "read-only", "encrypted", "bare")
# No other step needs these to be possible, so a history often fails without any of them.
INDEPENDENT = ("move-bucket", "move-backup", "outage", "repair", "gc", "drill", "revoke", "remove")

History = tuple[Step, ...]


def shrink(steps: Sequence[Step], fails: Callable[[History], Sequence[Step] | None]) -> History:
    """`fails` returns the steps that ran up to the same failure, or None if there was none."""
    best = tuple(steps)
    tried = {best}
    while True:
        before = best
        for edit in _edits(best):
            candidate = edit(best)
            if candidate not in tried:
                tried.add(candidate)
                best = tuple(fails(candidate) or best)
                tried.add(best)
        if best == before:
            return best


def _edits(steps: History) -> Iterator[Callable[[History], History]]:
    """Each attempt starts real clusters, so the edits that remove the most come first."""
    yield _without_kinds(INDEPENDENT)
    for kind in dict.fromkeys(step.kind for step in steps[1:]):
        yield _without_kinds((kind,))
    # Pairs, because a step such as `stop` can often go only with the one that undoes it.
    for size in (1, 2):
        for start in range(len(steps) - size, 0, -1):
            yield _without_range(start, start + size)
    for word in OPTIONAL:
        yield _without_word(word)
    for word in SIMPLER:
        yield _simplified(word)


def _without_kinds(kinds: Sequence[str]) -> Callable[[History], History]:
    return lambda steps: (*(it for it in steps[:-1] if it.kind not in kinds), steps[-1])


def _without_range(start: int, end: int) -> Callable[[History], History]:
    """The last step stays, because the rules held before it."""
    return lambda steps: steps[:start] + steps[end:] if end < len(steps) else steps


def _without_word(word: str) -> Callable[[History], History]:
    return lambda steps: tuple(
        Step(step.kind, tuple(it for it in step.arguments if it != word)) for step in steps
    )


def _simplified(word: str) -> Callable[[History], History]:
    return lambda steps: tuple(
        Step(step.kind, tuple(SIMPLER[it] if it == word else it for it in step.arguments))
        for step in steps
    )
