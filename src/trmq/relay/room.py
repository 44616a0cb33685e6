"""Limits the memory of all links of a proxy. A full budget closes no connection: the proxy stops reading, and so slows the senders.

Requests and answers have a `Room` each, because only an answer frees a request. A link may read

* anything, while less than half of the room is used;
* the rest of a frame, while less than three quarters are used. That rest counts at once, so begun frames cannot block each other;
* up to its equal share of a quarter. So the clients of a broker group without a master do not stop those of another.

Rejected: `remoting.Budget`. It never pauses small frames, and closes connections instead.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from .frames import FrameCutter

READ_BYTES = 64 * 1024


@attrs.define(eq=False)
class Room:
    """A budget of `size` bytes that many links share. `links` counts its intakes."""

    size: int
    on_space: Callable[[], None] = lambda: None
    """Called when memory may have been freed, so that `next_reader` may return an intake."""
    used: int = 0
    links: int = 0
    within_frames: dict[Intake, None] = attrs.Factory(dict)
    """The intakes that wait to read the rest of a frame, the oldest first."""
    between_frames: dict[Intake, None] = attrs.Factory(dict)
    """The intakes that wait to begin a frame, the oldest first."""

    @property
    def is_tight(self) -> bool:
        return self.used * 2 >= self.size

    @property
    def lets_frames_end(self) -> bool:
        return self.used * 4 < self.size * 3

    def next_reader(self) -> Intake | None:
        """Remove and return an intake that need wait no longer, or None. Those within a frame go first."""
        for waiting, may_read in (self.within_frames, self.lets_frames_end), (self.between_frames, not self.is_tight):
            if waiting and may_read:
                del waiting[intake := next(iter(waiting))]
                return intake
        return None


class Rooms:
    """Divides the setting bufferBytesMax, which is `size`, among requests, answers and kept heartbeats."""

    def __init__(self, size: int, on_space: Callable[[], None]) -> None:
        self.requests = Room(size // 2, on_space)
        self.answers = Room(size // 4, on_space)
        self.heartbeats = Room(size // 8)


class Intake:
    """Counts the memory of one direction of a link in its room, and limits its reads. `resume` makes the reader ask `wanted` again."""

    def __init__(self, room: Room, cutter: FrameCutter, resume: Callable[[], None]) -> None:
        self.cutter = cutter
        self.resume = resume
        self._room = room
        self.is_reserved = False
        """The whole of the begun frame is counted."""
        self.counted = self._kept = 0
        room.links += 1

    def wanted(self) -> int:
        """Return how many bytes may be read now, by the rules in the module's docstring.

        With 0, the intake joins the room's waiting ones.
        """
        room = self._room
        cutter = self.cutter
        if room.used * 2 < room.size and not self.is_reserved:
            return READ_BYTES
        missing = cutter.size - cutter.pending if cutter.pending else 0
        share_left = min(room.size // 4 // room.links - self.counted, room.size - room.used)
        if missing and (self.is_reserved or room.lets_frames_end or missing <= share_left):
            self.is_reserved = cutter.size > 8  # else its size is still unknown
            self.count(self._kept)
            return min(missing, READ_BYTES)
        if not missing and share_left > 0:
            return min(share_left, READ_BYTES)
        (room.within_frames if missing else room.between_frames)[self] = None
        return 0

    def count(self, kept: int) -> None:
        """Update this intake's part of `Room.used`. Call this after each change of the cutter. `kept` are the bytes of complete frames."""
        room = self._room
        begun = self.cutter.pending
        if self.is_reserved:
            self.is_reserved = begun > 0
            begun = begun and self.cutter.size
        change = kept + begun - self.counted
        room.used += change
        self.counted = kept + begun
        self._kept = kept
        if change < 0 and (room.within_frames or room.between_frames):
            room.on_space()

    def close(self) -> None:
        room = self._room
        room.within_frames.pop(self, None)
        room.between_frames.pop(self, None)
        room.links -= 1
        self.cutter.give_up("the link has ended")
        self.count(0)
        del self.resume  # this breaks a reference cycle: a server's garbage collector does not free old ones
