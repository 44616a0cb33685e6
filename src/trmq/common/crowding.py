"""Chooses who gives way when the peers of a server have taken all of its places."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")


def oldest_of_busiest_ip(holders: Mapping[T, str]) -> T:
    """Return the oldest holder at the IP address that has the most. So a peer that takes many places pushes out only its own holders.

    `holders` maps each holder of a place to its IP address, the oldest first. It must not be empty.
    """
    ((busiest, _),) = Counter(holders.values()).most_common(1)
    return next(holder for holder, ip in holders.items() if ip == busiest)
