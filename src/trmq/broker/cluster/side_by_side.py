"""For one step only: compares the former flags with `ReplicaState`, and counts the comparisons."""

from collections import Counter
from typing import TypeVar

T = TypeVar("T")
COUNTS: Counter[tuple[str, object]] = Counter()
DIFFERENCES: list[tuple[str, object, object]] = []


def same(place: str, old: T, new: T) -> T:
    COUNTS[place, old if isinstance(old, bool | tuple) else old is not None] += 1
    if old != new:
        DIFFERENCES.append((place, old, new))
    assert old == new, f"{place}: the flags say {old}, ReplicaState says {new}"
    return old
