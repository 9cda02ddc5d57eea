"""Comparing a part with its peers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence

__all__ = ["culprits", "listed", "majority"]

_MOST_LISTED = 4


def majority[T: Hashable](values: Iterable[T]) -> T | None:
    """Returns the value that at least two and more than half of them have."""
    counts = Counter(values)
    return next((value for value, count in counts.most_common(1) if count >= 2 and 2 * count > counts.total()), None)


def culprits[T: Hashable](trials: Sequence[tuple[T, T, bool]]) -> set[T]:
    """Returns the ends that have passed no trial, and have failed one with a partner that has passed another."""
    clear = {end for *ends, has_passed in trials if has_passed for end in ends}
    return {
        end for one, other, _ in trials for end, partner in ((one, other), (other, one)) if partner in clear
    } - clear


def listed(texts: Sequence[str]) -> str:
    """Returns the first few."""
    more = f"; and {len(texts) - _MOST_LISTED} more" if len(texts) > _MOST_LISTED else ""
    return "; ".join(texts[:_MOST_LISTED]) + more
