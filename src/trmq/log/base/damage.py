"""The damaged places of one log, and `Damaged`, the error of a read that meets one.

A repair fetches the bytes from another member of the group. So for a reader, damage is like a cold read: it waits, and reads again.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from trmq.errors import LogError
from trmq.host import Disk, NotInMemory
from trmq.runtime.signals import Broadcast


@attrs.define(eq=False)
class Place:
    """The damaged bytes [start, end) of one segment.

    A reader knows only one offset in it. Once it `is_measured`, it reaches from the end of a sound record to the start of the next one.
    """

    start: int
    end: int
    is_measured: bool = False
    has_vanished: bool = False
    """The segment's file was gone, and is there again without its content."""
    is_lasting: bool = False
    """A repair has found no sound copy, or `lacks_room`."""
    lacks_room: bool = False
    """The last repair has ended for a lack of disk space or descriptors. A member may well have a copy."""
    content: str = ""
    """For the operator: the messages of a lasting place, if they are known."""


class DamagedPlaces:
    """The places of one log that are known to be damaged, and are not repaired yet."""

    def __init__(self, folder: str, segment_size: int) -> None:
        self.places: list[Place] = []
        self.on_change: Callable[[], None] | None = None
        """Set while a task repairs this log. Called when a place was found or removed."""
        self.changed = Broadcast()
        """Wakes the readers that wait for a repair."""
        self._folder = folder
        self._segment_size = segment_size

    def at(self, phy: int) -> Place | None:
        return next((place for place in self.places if place.start <= phy < place.end), None)

    def note(self, phy: int) -> Place:
        """Note that the log is damaged at this offset, and return the place."""
        if (place := self.at(phy)) is None:
            place = Place(phy, phy + 1)
            self.places.append(place)
            self.announce()
        return place

    def error(self, phy: int) -> Damaged:
        """Note the damage, and return the error for the reader to raise."""
        return Damaged(self, self.note(phy))

    def split(self, place: Place, at: int) -> Place:
        """End a measured place at `at`, where a record begins, and return its rest as a new place. Both count as not tried yet."""
        assert place.start < at < place.end
        rest = Place(at, place.end, is_measured=True)
        place.end = at
        place.has_vanished = False
        place.is_lasting = False
        place.content = ""
        self.places.append(rest)
        self.announce()
        return rest

    def remove(self, place: Place) -> None:
        self.places = [other for other in self.places if other is not place]
        self.announce()

    def keep_between(self, start: int, end: int) -> None:
        """Forget the damage outside [start, end), after retention or a truncation."""
        if self.places:
            self.places = [place for place in self.places if start <= place.start < end]
            for place in self.places:
                place.end = min(place.end, end)
            self.announce()

    def announce(self) -> None:
        """Tell the repair and the waiting readers that the places have changed."""
        self.changed.notify_all()
        if self.on_change is not None:
            self.on_change()

    def path_of(self, place: Place) -> str:
        last = place.end - 1  # the start of a repaired place may be the next segment's
        return f"{self._folder}/{last - last % self._segment_size:020d}"

    def describe(self, place: Place) -> str:
        """Say where the damage is, for the operator."""
        length = f", for {place.end - place.start} bytes" if place.is_measured else ""
        return f"{self.path_of(place)} is damaged at byte {place.start % self._segment_size} (log offset {place.start}){length}"


class Damaged(NotInMemory, LogError):
    """A read has met a damaged place of the log. It is no `CorruptRecord`, because no reader may take it as a reason to skip a record."""

    def __init__(self, places: DamagedPlaces, place: Place) -> None:
        LogError.__init__(self, f"{places.describe(place)}: `trmq ha status` shows the repair, or the remedy")
        self.place = place
        self._places = places
        self._extent = place.start, place.end

    @property
    def is_watched(self) -> bool:
        """Whether a task tries to repair this log."""
        return self._places.on_change is not None

    @property
    def is_lasting(self) -> bool:
        """Whether a repair has failed, or none will be tried."""
        return self.place.is_lasting or not self.is_watched

    async def load(self, disk: Disk) -> None:
        """Wait until the place is repaired, or the damage `is_lasting`."""
        while self.place in self._places.places and not self.is_lasting:
            await self._places.changed.wait()

    async def repaired(self) -> None:
        """Wait until the place is repaired or given up, for as long as a task tries that. Then read again.

        The wait also ends if the place changes, because the reader's record may be in a part that is repaired.
        """
        while self.place in self._places.places and (self.place.start, self.place.end) == self._extent and self.is_watched:
            await self._places.changed.wait()
