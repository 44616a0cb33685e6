"""`Pending`: the timers that are not done, and the records that cancel them. It is built from the codes of the timer queue.

A recall cancels the earlier timers with its key, topic and TIMER_OUT_MS. A rolled copy cancels the record that it was copied from. Both
wait in an *agenda* (a `TimerHeap`) of their own, and their records are read just before their time. So a pending recall takes 8 bytes too.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from math import inf

from trmq.broker.base.census import Part
from trmq.log.base.timer_code import CODE_MIN, KIND_BITS, KIND_MASK, RECALL, SLOT_MS_MAX
from trmq.message import REAL_QID, REAL_TOPIC, TIMER_DEL_UNIQKEY, TIMER_OUT_MS, TIMER_TOPIC, UNIQ_KEY, StoredMessage
from trmq.wire.recall import first_offset

from .admission import QUEUE
from .eras import Era, Eras
from .heap import BLOCK, Entry, TimerHeap
from .progress import Done, Progress

CANCELS_FOR_MS = 2 * SLOT_MS_MAX
"""A recall is listed one slot before its own time. Its timers are due within this time from there."""


class Pending:
    """The pending timers in one agenda for each era, and the recalls and rolled copies that may cancel them.

    It knows the records of the timer queue below the offset `scanned`.
    """

    def __init__(self, progress: Progress, eras: Eras) -> None:
        self.progress = progress
        self.eras = eras
        self.scanned = progress.floor
        self.era_starts = list(progress.eras)
        """An era begins at each of these offsets, even if the log has no correction there."""
        self.timers: dict[Era, TimerHeap] = {}

        self.unread = TimerHeap()
        """The recalls and rolled copies whose records are not read yet."""
        self.read = TimerHeap()
        """The recalls and rolled copies that `note_cancel` has got."""

        self._cancelled: dict[int, dict[Hashable, float]] = {}
        """TIMER_OUT_MS -> identity -> the timers below this queue offset are cancelled."""

    def __len__(self) -> int:
        return sum(map(len, self.agendas()))

    def agendas(self) -> Iterator[TimerHeap]:
        yield from (*self.timers.values(), self.unread, self.read)

    @property
    def earliest_ms(self) -> float:
        """The time of the earliest pending timer, or `inf`."""
        return min([first[0] for agenda in self.timers.values() if (first := agenda.first())], default=inf)

    def has(self, offset: int) -> bool:
        """Whether the timer at this queue offset is not done. A recalled timer may count too."""
        unseen = offset >= self.scanned or offset in self.progress.owed
        return unseen or any(offset in agenda.offsets(offset // BLOCK) for agenda in self.timers.values())

    def parts(self) -> Iterator[Part]:
        """Describe each block of the agendas for the census.

        Only a scan adds to a block, so with the same `scanned` an equal size means equal offsets.
        """
        for recalls, agendas in (True, [self.unread, self.read]), (False, list(self.timers.values())):
            for number in sorted({number for agenda in agendas for number in agenda.numbers()}):
                start = number * BLOCK
                size = sum(agenda.count(number) for agenda in agendas)
                version = (size, min(self.scanned, start + BLOCK))
                offsets = partial(_offsets, agendas, number, self.scanned)
                yield Part(
                    name=(recalls, number),
                    topic=TIMER_TOPIC,
                    queue_id=QUEUE,
                    start=start,
                    size=size,
                    version=version,
                    offsets=offsets,
                    recalls=recalls,
                )

    # --- the queue

    def next_end(self, end: int) -> int:
        """Up to which offset `take` may get the next codes, at most `end`."""
        end = min(end, self.scanned // BLOCK * BLOCK + BLOCK)
        return min([self.progress.at(self.scanned, end)[1], *(start for start in self.era_starts if start > self.scanned)])

    def take(self, codes: Sequence[int]) -> None:
        """Add the next records of the queue to the agendas, and advance `scanned`. Timers that the progress covers are left out.

        `codes` has the code of each record, and 0 for one that is no timer. The records must be of one era, and end by `next_end`.
        """
        start = self.scanned
        end = self.scanned + len(codes)
        last, _ = self.progress.at(start, end)
        era, _ = self.eras.at(start, end)
        owed = self.progress.owed
        found = [
            entry
            for offset, code in enumerate(codes, start)
            if code >= CODE_MIN and code & KIND_MASK != RECALL and (entry := (code >> KIND_BITS, offset)) > last
        ]
        if found:
            self.timers.setdefault(era, TimerHeap()).add([entry for entry in found if entry[1] not in owed] if owed else found)
        self.unread.add([((code >> KIND_BITS) - SLOT_MS_MAX, offset) for offset, code in enumerate(codes, start) if code & KIND_MASK])
        self.scanned = end

    def oldest(self) -> list[int]:
        """The lowest offsets that are still needed, in order. They are in one block."""
        offsets = sorted({offset for agenda in self.agendas() for offset in agenda.oldest_block()})
        return [offset for offset in offsets if offset // BLOCK == offsets[0] // BLOCK]

    def is_timer(self) -> set[int]:
        """A set that has each offset of `oldest` that is a pending timer. It may have offsets of later blocks too."""
        return {offset for agenda in self.timers.values() for offset in agenda.oldest_block()}

    def floor(self) -> int:
        """The lowest offset that is in an agenda, or not yet scanned."""
        return min([self.scanned, *(agenda.lowest() for agenda in self.agendas() if agenda)])

    def delivered(self, era: Era, last: Entry) -> None:
        """Note in the progress that the entries of an era up to `last` are done. They have left its agenda already."""
        self.progress.add(Done(era.start, self.eras.at(era.start, self.scanned)[1], last))

    def rolled(self, last: int) -> None:
        """Remove the offsets of `oldest` up to `last` from the agendas, after a roll."""
        for agenda in self.agendas():
            agenda.remove_through(last)

    def forget_eras(self) -> None:
        """Forget the past eras that have no timer left. Call it when the progress is in the log."""
        for era in self.eras.all[1:-1]:
            if not self.timers.get(era) and self.eras.at(era.start, self.scanned + 1)[1] <= self.scanned:
                self.timers.pop(era, None)
                self.eras.all.remove(era)

    # --- recalls and rolled copies

    def note_cancel(self, entry: Entry, message: StoredMessage) -> None:
        """Note which timers a recall or a rolled copy cancels. `entry` has left `unread`, and `message` is its record."""
        self.read.add([entry])
        slot = self._cancelled.setdefault(_out_ms(message), {})
        properties = message.properties
        first = first_offset(message)
        if (key := properties.get(TIMER_DEL_UNIQKEY)) is not None:
            topic = properties.get(REAL_TOPIC)
            name: Hashable = topic, key.removeprefix(f"{topic}+")  # appendTopicForTimerDeleteKey
            below = inf if first is None else first
        else:
            name = (_identity(message), first)
            below = message.queue_offset
        slot[name] = max(slot.get(name, 0), below)

    @property
    def has_cancels(self) -> bool:
        """Whether `is_cancelled` may be true of any message."""
        return bool(self._cancelled)

    def is_cancelled(self, message: StoredMessage) -> bool:
        """Whether a recall or a rolled copy cancels this timer. `unread` must have no entry up to the message's time."""
        if not self._cancelled or (slot := self._cancelled.get(_out_ms(message))) is None:
            return False
        first = first_offset(message)
        identity = _identity(message)
        recalled = (first or 0) < slot.get((message.properties.get(REAL_TOPIC), message.properties.get(UNIQ_KEY)), 0)
        return recalled or message.queue_offset < max(slot.get((identity, first), 0), slot.get((identity, None), 0))

    def forget_cancels(self, now_ms: int, count_max: int) -> bool:
        """Drop up to `count_max` recalls and rolled copies whose timers are all done. Returns whether more may be left."""
        before_ms = int(min(self.earliest_ms, now_ms)) - CANCELS_FOR_MS - 1
        # An owed timer is in no agenda, so `earliest_ms` does not cover it. Its recall must stay known.
        if self.progress.owed:
            return False
        self._cancelled = {out_ms: slot for out_ms, slot in self._cancelled.items() if out_ms > before_ms}
        return all(self.read.pop_until(before_ms) or self.unread.pop_until(before_ms) for _ in range(count_max))


def _offsets(agendas: list[TimerHeap], number: int, end: int) -> list[int]:
    return [offset for agenda in agendas for offset in agenda.offsets(number) if offset < end]


def _out_ms(message: StoredMessage) -> int:
    return int(message.properties[TIMER_OUT_MS])


def _identity(message: StoredMessage) -> Hashable:
    """A value that is equal for a timer and its rolled copies.

    The key is not enough: a Java program may change one `Message` and send it again.
    """
    return *map(message.properties.get, (REAL_TOPIC, REAL_QID, UNIQ_KEY)), message.born_ms, message.body_crc
