"""The order of the broker groups in a route: that of a Java `HashMap` with their names as keys, as at Apache's name server.

Go's client maps a sharding key to a position in the route, without sorting it. So each other order moves keys to other queues.

Source: `RouteInfoManager#pickupTopicRouteData`. Different on purpose: the order depends only on the names. In Java, names that share a
bucket stand in the order of their registration, and a table does not shrink when groups leave.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from functools import lru_cache

from trmq.message import java_hash

BUCKETS_MIN = 16
LOAD_FACTOR = 0.75

# A table with fewer buckets than this also doubles when a bucket has more names than `CHAIN_MAX`.
CHAIN_MAX = 8
BUCKETS_FOR_TREES = 64


def in_java_order(names: Collection[str]) -> list[str]:
    """Sort names as a `HashMap` would list them: by their bucket, in a table of the size to which it would have grown."""
    buckets = BUCKETS_MIN
    while len(names) > buckets * LOAD_FACTOR or _has_long_chain(names, buckets):
        buckets *= 2
    return sorted(sorted(names), key=lambda name: _spread_hash(name) % buckets)


def _has_long_chain(names: Collection[str], buckets: int) -> bool:
    """Whether Java would double a table with so many buckets, because one of them has too many names."""
    if len(names) <= CHAIN_MAX or buckets >= BUCKETS_FOR_TREES:
        return False
    return max(Counter(_spread_hash(name) % buckets for name in names).values()) > CHAIN_MAX


@lru_cache(maxsize=10_000)
def _spread_hash(name: str) -> int:
    """`HashMap#hash`: the string's hash code, with its high half mixed into its low half."""
    code = java_hash(name) & 0xFFFFFFFF
    return code ^ (code >> 16)
