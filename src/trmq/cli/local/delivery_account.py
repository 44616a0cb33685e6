"""Counts the messages of a demonstration: sent, acknowledged, received, lost and duplicated.

Times are seconds on the caller's clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import attrs

OK = "SEND_OK"
SHOWN_MAX = 20
"""The most lost messages whose numbers are listed."""


@attrs.frozen
class Ack:
    """The answer to a send: its `status`, and the broker `group` that stored the message."""

    at: float
    status: str
    group: str


@attrs.frozen
class Receipt:
    """One delivery of message `number` to the consumer. The broker at the address `served_by`, of the broker `group`, has served it."""

    at: float
    number: int
    group: str
    served_by: str


@attrs.define
class Account:
    """What has happened to each message of a demonstration. Messages are numbered from 0 in the order in which they are sent."""

    sent: int = 0
    acks: dict[int, Ack] = attrs.field(factory=dict)
    """The answers by message number, in the order of their arrival. `acks_of` relies on that order."""
    refused: set[int] = attrs.field(factory=set)
    """The messages whose send has failed, and that are certainly not stored."""
    unknown: set[int] = attrs.field(factory=set)
    """The messages whose send has failed, but that may be stored."""
    receipts: list[Receipt] = attrs.field(factory=list)
    _copies: Counter[int] = attrs.field(factory=Counter)
    """How often each message was received."""

    def next(self) -> int:
        """Count one more message as sent, and return its number."""
        self.sent += 1
        return self.sent - 1

    def acked(self, number: int, at: float, status: str, group: str) -> None:
        self.acks[number] = Ack(at, status, group)

    def failed(self, number: int, *, unknown: bool) -> None:
        (self.unknown if unknown else self.refused).add(number)

    def received(self, number: int, at: float, group: str, served_by: str) -> None:
        self.receipts.append(Receipt(at, number, group, served_by))
        self._copies[number] += 1

    @property
    def lost(self) -> list[int]:
        """Messages that were acknowledged, with any status, and are not received yet."""
        return sorted(number for number in self.acks if number not in self._copies)

    @property
    def received_count(self) -> int:
        """The number of different messages that were received."""
        return len(self._copies)

    @property
    def duplicated(self) -> int:
        """Deliveries beyond the first of each message."""
        return len(self.receipts) - len(self._copies)

    def acks_of(self, group: str, since: float = 0.0) -> Iterator[Ack]:
        """The group's acknowledgements from `since` on, newest first."""
        for ack in reversed(self.acks.values()):
            if ack.at < since:
                return
            if ack.group == group:
                yield ack

    def longest_pause(self, begin: float, end: float) -> float:
        """The longest time without an acknowledgement between `begin` and `end`."""
        times = sorted([begin, *(ack.at for ack in self.acks.values() if begin < ack.at < end), end])
        return max(later - earlier for earlier, later in pairwise(times))

    @property
    def sent_again(self) -> int:
        """Duplicates that two groups stored: the first answer was lost, so the producer sent the message again."""
        groups: dict[int, set[str]] = {}
        for receipt in self.receipts:
            groups.setdefault(receipt.number, set()).add(receipt.group)
        return sum(len(found) - 1 for found in groups.values())

    def to_dict(self) -> dict[str, Any]:
        """The final account as `--json` prints it."""
        lost = self.lost
        return {
            "sent": self.sent,
            "acked": len(self.acks),
            "statuses": dict(sorted(Counter(ack.status for ack in self.acks.values()).items())),
            "acked_by_group": dict(sorted(Counter(ack.group for ack in self.acks.values()).items())),
            "refused": len(self.refused),
            "unknown": len(self.unknown),
            "unknown_but_received": sum(number in self._copies for number in self.unknown),
            "received": self.received_count,
            "lost": len(lost),
            "lost_messages": lost[:SHOWN_MAX],
            "duplicated": self.duplicated,
            "duplicated_across_groups": self.sent_again,
            "received_from": dict(sorted(Counter(receipt.served_by for receipt in self.receipts).items())),
        }


def summary(account: Account, names: dict[str, str]) -> list[str]:
    """The final account as lines of text. `names` maps addresses to node names."""
    found = account.to_dict()
    others = {status: count for status, count in found["statuses"].items() if status != OK}
    odd = "".join(f", {count:,} {status} (stored, but not on a slave in time)" for status, count in others.items())
    served = ", ".join(f"{names.get(address, address)} {count:,}" for address, count in found["received_from"].items())
    groups = ", ".join(f"{group} {count:,}" for group, count in found["acked_by_group"].items())
    lines = [
        f"sent        {found['sent']:,}",
        f"acked       {found['acked']:,}: {found['statuses'].get(OK, 0):,} {OK}{odd}; by group: {groups}",
    ]
    if found["refused"] or found["unknown"]:
        what = f"{found['refused']:,} certainly not stored, {found['unknown']:,} unknown ({found['unknown_but_received']:,} were received)"
        lines.append(f"failed      {what}")
    lines += [
        f"received    {found['received']:,}; served by: {served}",
        f"lost        {found['lost']:,}" + (f": messages {', '.join(map(str, found['lost_messages']))}" if found["lost"] else ""),
        f"duplicated  {found['duplicated']:,}" + duplicates(found["duplicated_across_groups"]),
    ]
    return lines


def duplicates(across: int) -> str:
    """The reason for duplicates across groups, or "" if there are none."""
    return f": {across:,} stored by group a, whose master died before it answered, and sent again to group b" if across else ""
