"""`OffsetWatch` measures how long each consumer offset has stood still, and how fast groups advance. No Trio: times are plain numbers.

It compares the offsets at an interval, so that a commit records only its key.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Any, NamedTuple

from msgspec import Struct, field

from trmq.broker.tables.offsets import OffsetTable
from trmq.message import RETRY_PREFIX
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps

from .registry import Clients
from .subscription import Subscription

RATE_S = 60.0
"""Rates are averages over about this time."""
STOPPED_S = 60.0
"""A group that has no member for longer was stopped. Shorter gaps are those of a member that keeps dying at one message."""
FEW_TRACKS = 200
"""With more tracks than this, a sample visits only the keys that are in use."""


class Totals(NamedTuple):
    """The sums of a group's offsets in the queues of a topic."""

    at: float
    committed: int
    fetched: int


class Age(NamedTuple):
    """When a message was stored, and the age that was last reported for it."""

    queue_number: int
    offset: int
    stored_ms: int
    age_ms: int


class Unwanted(NamedTuple):
    """A range of a queue's offsets whose messages a subscription rejects. With `is_whole`, it selects the message after the range."""

    queue_number: int
    subscription: Subscription
    offsets: range
    is_whole: bool


class Track(Struct, gc=False):
    """What the samples have shown about one group in one topic."""

    began: float
    """When the track was created."""
    offsets: dict[int, int]
    """Queue id -> the committed offset at the last sample."""
    totals: list[Totals]
    """The samples of about the last minute."""
    is_left: bool = False
    """The group did not subscribe to the topic any more when it was last online."""
    moved: dict[int, float] = field(default_factory=dict)
    """Queue id -> the time of the last sample that found a new offset."""
    ages: dict[tuple[int, bool], Age] = field(default_factory=dict)
    """By queue id, and by whether the message is the oldest unfetched one. So a group that stands still costs no reads."""
    unwanted: dict[int, Unwanted] = field(default_factory=dict)
    """By queue id: the messages from the group's offset on that its filter rejects. They do not count as lag."""
    online_at: float = -inf
    resumed_at: float = -inf
    """When the group came back from its last stop."""

    def note_online(self, now: float) -> None:
        if now - max(self.began, self.online_at) > STOPPED_S:
            self.resumed_at = now
        self.online_at = now

    def still_s(self, queue_id: int, offset: int, now: float) -> float:
        """For how long the committed offset has surely been `offset`."""
        return now - self.moved.get(queue_id, self.began) if self.offsets.get(queue_id) == offset else 0.0


class OffsetWatch:
    """Keeps a `Track` for each `topic@group`, and updates the tracks in `sample`."""

    def __init__(self, offsets: OffsetTable, clients: Clients[Any]) -> None:
        self._offsets = offsets
        self._clients = clients
        self._tracks: dict[str, Track] = {}
        self._keys_of: dict[str, set[str]] = {}
        """Group -> the keys of its tracks."""
        self._times: list[float] = []
        """The times of the finished samples of about the last minute."""

    def begin_again(self) -> None:
        """Forget all samples, for a new role. The log may have been truncated, and consumers need time to find their broker."""
        self._tracks = {}
        self._keys_of = {}
        self._times = []

    def track(self, key: str, now: float) -> Track:
        """Return the track of `key`, which is `topic@group`. A missing track is created."""
        if (track := self._tracks.get(key)) is None:  # the next sample drops it, unless the group has begun to consume the topic
            track = self._tracks[key] = Track(now, dict(self._offsets.table.get(key, {})), [self._totals(key, now)])
            self._keys_of.setdefault(key.rpartition("@")[2], set()).add(key)
            self._offsets.touched.add(key)
        # Samples have skipped this track, because nothing changed (`_rests`). Its last totals were true at those times too.
        elif self._times and (last := track.totals[-1]).at < self._times[-1]:
            missed = [last._replace(at=at) for at in self._times if at > last.at]
            track.totals = [one for one in track.totals if one.at >= self._times[-1] - RATE_S] + missed
        return track

    def per_s(self, key: str, now: float, *, is_popped: bool) -> float:
        """The messages that the group passes in a second. A popped message in a retry holds the committed offset back."""
        first = self.track(key, now).totals[0]
        last = self._totals(key, now)
        passed = last.fetched - first.fetched if is_popped else last.committed - first.committed
        return max(0, passed) / max(1.0, now - first.at)

    def sample(self, now: float) -> Steps[None]:
        """Compare the offsets with the last sample, in steps. Drop the tracks whose keys have left the offset table."""
        table = self._offsets.table
        began = self._offsets.began
        pace = Pace()
        seen = set[str]()
        for keys in self._to_visit():
            for key in keys:
                if key not in seen:
                    seen.add(key)
                    if key not in table and key not in began:
                        self._drop(key)
                    elif not self._rests(key) and (track := self.track(key, now)).totals[-1].at < now:
                        self._compare(key, track, now)
                if pace.due():
                    yield
        self._times = [*(at for at in self._times if at >= now - RATE_S), now]

    def _to_visit(self) -> Iterator[list[str]]:
        """Yield lists of the keys that a sample must visit. A key may be in several lists.

        The first sample, and one with few tracks, visits all keys. Any other visits those that have changed, were pulled, or belong to a
        group that is online.
        """
        offsets = self._offsets
        touched = offsets.touched
        offsets.touched = set()
        if not self._times or len(self._tracks) <= FEW_TRACKS:
            yield from (list(offsets.table), list(offsets.began), list(self._tracks))
        else:
            yield from (list(touched), list(offsets.pulled.table))
            yield from (list(self._keys_of.get(group, ())) for group in list(self._clients.consumers))

    def _drop(self, key: str) -> None:
        if self._tracks.pop(key, None) is not None:
            group = key.rpartition("@")[2]
            self._keys_of[group].remove(key)
            if not self._keys_of[group]:
                del self._keys_of[group]

    def _rests(self, key: str) -> bool:
        """Whether the group is offline, and another sample would equal its last."""
        track = self._tracks.get(key)
        pulled = self._offsets.pulled.table.get(key)
        if track is None or self._offsets.table.get(key, {}) != track.offsets or key.rpartition("@")[2] in self._clients.consumers:
            return False
        last = track.totals[-1]
        return last.fetched == (last.committed if pulled is None else sum((track.offsets | pulled).values()))

    def _compare(self, key: str, track: Track, now: float) -> None:
        """Add a sample to one track, and note the queues whose offsets have moved."""
        topic, _, group = key.rpartition("@")
        if group in self._clients.consumers:
            track.note_online(now)
            track.is_left = self._clients.has_left(group, topic) and not topic.startswith(RETRY_PREFIX)
        if (offsets := self._offsets.table.get(key, {})) != track.offsets:
            track.moved.update((queue_id, now) for queue_id, offset in offsets.items() if track.offsets.get(queue_id) != offset)
            if offsets.keys() != track.offsets.keys():  # a first commit adds all earlier messages of its queue to the sums
                track.totals.clear()
            track.offsets = dict(offsets)
        track.totals.append(self._totals(key, now))
        while track.totals[0].at < now - RATE_S:
            del track.totals[0]

    def _totals(self, key: str, now: float) -> Totals:
        committed = self._offsets.table.get(key, {})
        fetched = committed | self._offsets.pulled.table.get(key, {})  # a restart forgets how far a queue was fetched
        return Totals(now, sum(committed.values()), sum(fetched.values()))
