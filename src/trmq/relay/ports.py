"""Which port of the proxy belongs to which broker. All proxies of a cluster must agree, and a group's ports must never move: a client with
an older route would commit its offsets to another group.

Each broker group has a number, and the number gives it a block of ports above the proxy's name server port:

    port of broker id k = name server port + 10 + 20 * number + (0, 1, 4, 5, 8, ...)[k]

The gaps are the VIP ports, which clients compute as two below a broker's port.

The numbers are recorded in the name servers' key-value configuration. A usual name such as `broker-b` or `broker-1` gives its own number,
so it gets the same one again if all records are lost. Rejected: a hash of the name, which scatters the ports that an operator has to map,
and the position in the sorted names, which moves when a group is added.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from itertools import count

FIRST_MASTER = 10
"""The distance from the name server port to the port of the master of group number 0."""
GROUP_PORTS = 20
VIP_STEP = 2
MEMBER_STEPS = (0, 1, 4, 5, 8, 9, 12, 13, 16, 17)
_NUMBERED_NAME = re.compile(r"(?:.*[-_])?(?:(?P<letter>[a-z])|(?P<digits>[0-9]{1,2}))")


def port_step(number: int, broker_id: int) -> int:
    """The distance from the name server port to this broker's port. A controller never gives an id twice, so high ids wrap around."""
    member = 0 if broker_id == 0 else 1 + (broker_id - 1) % (len(MEMBER_STEPS) - 1)
    return FIRST_MASTER + GROUP_PORTS * number + MEMBER_STEPS[member]


def own_number(name: str) -> int | None:
    """The number that the last part of a name stands for: 0 for `broker-a` and `broker-0`."""
    if (found := _NUMBERED_NAME.fullmatch(name.lower())) is None:
        return None
    return ord(found["letter"]) - ord("a") if found["letter"] else int(found["digits"])


def _sibling_number(name: str) -> int | None:
    """1 for `a-g2`, the second group of `trmq serve --groups`. These groups appear in the random order of their elections."""
    found = re.fullmatch(r".*-g([1-9][0-9]?)", name)
    return None if found is None else int(found[1]) - 1


def numbers_by_name(names: Collection[str]) -> dict[str, int]:
    """The numbers on which all proxies agree without a record: each follows from its group's name, and from no other of these names."""
    claims: dict[int, list[str]] = {}
    for name in names:
        number = own_number(name)
        if number is None:
            number = _sibling_number(name)
        if number is not None:
            claims.setdefault(number, []).append(name)
    return {claimants[0]: number for number, claimants in claims.items() if len(claimants) == 1}


def recorded_numbers(records: Iterable[Mapping[str, str]]) -> dict[str, int]:
    """One table from those of several name servers. They differ if two proxies wrote at once; each proxy then picks the same entries."""
    entries = {(int(text), name) for record in records for name, text in record.items() if re.fullmatch("[0-9]{1,4}", text)}
    numbers: dict[str, int] = {}
    taken: set[int] = set()
    for number, name in sorted(entries):
        if name not in numbers and number not in taken:
            numbers[name] = number
            taken.add(number)
    return numbers


def assign(names: Collection[str], recorded: Mapping[str, int], in_use: Mapping[str, int]) -> dict[str, int]:
    """Return a number for each broker group in `names`.

    A group keeps its `recorded` number. Else it gets the first free one of these: its number `in_use` at this proxy, the number that its
    name gives, and the lowest number. So the numbers in use outlast a name server's loss of its records.
    """
    numbers = dict(recorded)
    taken = set(recorded.values())
    lowest = count()

    def give(name: str, number: int | None) -> None:
        if name not in numbers and number is not None and number not in taken:
            numbers[name] = number
            taken.add(number)

    for choice in (in_use.get, own_number, _sibling_number):
        for name in sorted(names):
            give(name, choice(name))
    for name in sorted(names):
        while name not in numbers:
            give(name, next(lowest))
    return {name: numbers[name] for name in names}
