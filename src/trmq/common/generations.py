"""The *generation* of a voting group rises each time that an operator forces a list of voters on it.

It is the high part of the term, and so of the epoch. No election of the former voters can therefore overtake the new ones.
"""

from __future__ import annotations

from collections.abc import Iterable

TERMS_A_GENERATION = 1 << 20
GENERATION_MAX = (1 << 31) // TERMS_A_GENERATION - 1
"""Apache's epoch is a signed number of 32 bits."""
LANES = 16
"""Each broker begins only generations with one remainder modulo this number. See `next_generation`."""


def generation_of(term: int) -> int:
    return term // TERMS_A_GENERATION


def first_term(generation: int) -> int:
    """The lowest term of a generation. Nobody is elected in it, because the first campaign takes the next one."""
    return generation * TERMS_A_GENERATION


def next_generation(after: int, own_number: int, numbers: Iterable[int]) -> int:
    """The lowest generation above `after` that this broker may begin. `numbers` are those in the ids of its group, such as 2 for `n2`.

    Two operators may force different lists in parts of the group that cannot talk. With one generation, both parts would write different
    records under the same epochs. So each broker has its own *lane*: it begins only generations with one remainder modulo `LANES`. That is
    the remainder of its number, or else the next free one.
    """
    free = list(range(LANES))
    # The brokers choose in the order of their numbers. This one is the last, so `lane` is its own after the loop.
    for number in sorted({*(one for one in numbers if one < own_number), own_number})[-LANES:]:
        lane = next((one for one in free if one >= number % LANES), free[0])
        free.remove(lane)
    return after + 1 + (lane - after - 1) % LANES
