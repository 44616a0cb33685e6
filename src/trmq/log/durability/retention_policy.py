"""`RetentionPolicy`: the hooks by which the layers above the store keep old segments from the `Cleaner`, and learn of removals.

A *round* here is one pass of the cleaner.

A segment can be kept with two strengths:

    needs, needed_by_new_slaves   it stays although it has expired; a full disk removes it
    kept_from, may_remove         it stays even on a full disk

The base class keeps nothing, so a store without a broker follows only its configuration. A broker has `broker.features.retention.policy`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol

BEYOND_THE_LOG = 1 << 62
"""A log offset that keeps nothing."""


class Slaves(Protocol):
    """The slaves of a master. Each method returns the lowest log offset that they still need."""

    def needed_from(self) -> int: ...

    def needed_by_new_slaves(self) -> int:
        """Only for the slaves that have connected since `needed_from` was called."""


class RetentionPolicy:
    """The default policy, and the base class of a broker's. It lives as long as the open store.

    The methods are in the order in which a round of the cleaner calls them.
    """

    def __init__(self) -> None:
        self.needs: list[Callable[[], int]] = []
        """Each returns the lowest log offset that slaves still need."""
        self._slaves: Slaves | None = None

    @contextmanager
    def keeping_for(self, slaves: Slaves) -> Iterator[None]:
        """Keep what these slaves need, while a master serves them."""
        self.needs.append(slaves.needed_from)
        self._slaves = slaves
        try:
            yield
        finally:
            # A new list, because the cleaner may be in the middle of the old one.
            self.needs = [need for need in self.needs if need != slaves.needed_from]
            self._slaves = None

    async def before_round(self) -> None:
        """Called before each periodic round, and not before one that an operator starts."""

    def begin_round(self, *, is_filling: bool) -> None:
        """Called at the start of each round. `is_filling`: the disk is so full that expired segments are removed at any hour."""

    async def kept_from(self, wanted: int) -> int:
        """The round wants to remove the log below `wanted`. Returns the lowest log offset that must stay even on a full disk."""
        return BEYOND_THE_LOG

    async def may_remove(self, end: int, reach: int) -> bool:
        """Whether the oldest segment, which ends at `end`, may go. The cleaner would go on up to the log offset `reach`."""
        return True

    def may_keep_more(self) -> bool:
        """Whether the last answer of `may_remove` may be wrong by now. Asked in the step that removes the segment."""
        return False

    def needed_by_new_slaves(self) -> int:
        """Return the lowest log offset that is needed by the slaves that have connected during this round.

        The cleaner asks before each removal that is not forced. It must not wait.
        """
        return BEYOND_THE_LOG if self._slaves is None else self._slaves.needed_by_new_slaves()

    async def on_removed(self, start: int, unexpired: int) -> None:
        """Called after a round has removed segments, and before the queues drop their units.

        The log began at `start` before. `unexpired` is the number of removed segments that had not expired.
        """

    async def end_round(self) -> None:
        """Called at the end of each round."""

    def why_kept(self) -> str:
        """What has kept the oldest segment in the last round, with the remedy. "" if that is not known."""
        return ""

    def waits_for_deliveries(self) -> bool:
        """Whether the oldest segment was kept for messages with a delay level, so that only their delivery can free it."""
        return False

    def is_full_of_waiting(self) -> bool:
        """Whether the oldest segment must stay, and many delayed or scheduled messages wait."""
        return False

    def refusal(self) -> str | None:
        """A reason to refuse sends although this disk has room."""
        return None

    async def after_round(self) -> None:
        """Called after each periodic round. May raise `DiskFull`."""
