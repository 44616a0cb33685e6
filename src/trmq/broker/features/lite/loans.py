"""`Loans`: the `LeaseTable` of lite topics. It also counts the leases of each group."""

from __future__ import annotations

from collections.abc import Iterable

from trmq.broker.features.pop.lease_table import LeaseTable
from trmq.broker.features.pop.progress import Lease, Place, Progress
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps


class Loans(LeaseTable):
    __slots__ = ("_by_group",)

    def reset(self) -> None:
        super().reset()
        self._by_group: dict[str, int] = {}

    def leased_by(self, group: str) -> int:
        """The number of leases that this group has, in all lite topics."""
        return self._by_group.get(group, 0)

    def add(self, progress: Progress) -> None:
        super().add(progress)
        self._count(progress.place, len(progress.leases))

    def drop(self, place: Place) -> None:
        before = self.leased
        super().drop(place)
        self._count(place, self.leased - before)

    def lend(self, progress: Progress, offsets: Iterable[int], lease: Lease) -> None:
        before = self.leased
        super().lend(progress, offsets, lease)
        self._count(progress.place, self.leased - before)

    def finish(self, progress: Progress, offsets: Iterable[int]) -> None:
        before = self.leased
        super().finish(progress, offsets)
        self._count(progress.place, self.leased - before)

    def drop_groups(self, groups: set[str]) -> Steps[None]:
        """Nobody will acknowledge the messages of a deleted group."""
        pace = Pace()
        for place in () if groups.isdisjoint(self._by_group) else list(self):
            if place.group in groups:
                self.drop(place)
            if pace.due():
                yield

    def _count(self, place: Place, more: int) -> None:
        """Add `more`, which may be negative, to the count of the place's group. A count of 0 is removed."""
        if count := self._by_group.pop(place.group, 0) + more:
            self._by_group[place.group] = count
