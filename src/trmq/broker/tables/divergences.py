"""`trmq/divergences.json`: where the group's log may differ from one that consumers have read, and who has read it since. No Trio.

A master that may lack messages of the former one gives their queue offsets to new messages. It records that here before it serves
(`positions.divergence`). A slave gets the records in the answer to its JOIN, and saves them before it copies. So each broker that has a
message of the new history has its divergence, across all restarts and failovers.

A consumer needs one check for each divergence. `readers` remembers those that have had it. Slaves copy that part with the whole table. If
an entry gets lost, its consumer may get some messages twice, but skips none.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any

from msgspec import field
from msgspec.structs import replace

from trmq.wire.bodies import Body, body_pieces, decode_body, decode_table
from trmq.wire.fastjson import Steps

from .table import Key, Table

PATH = "trmq/divergences.json"
LOSSES_MAX = 16
"""The most divergences of one kind. Beyond that, as in a loop of crashes, the two oldest are merged."""
READERS_MAX = 100_000
"""The most entries, one for each queue and reader; and the most names in `made_at`. The oldest is forgotten first."""
ANY_MEMBER = ""
"""The reader's name of pull consumers that carry their offsets from one process to the next."""


class Divergence(Body):
    """A master began at the wall time `ms`, when its log ended at `end`. Consumers may have read other records from `at` on."""

    at: int
    end: int
    ms: int
    is_new_store: bool = False
    """The log began then. Most new stores replace no earlier one, so this alone is no reason for a doubt."""
    lacks_only_queues: bool = False
    """No record was lost. But queues whose messages had all expired may begin at 0 again. It concerns no other queue."""

    @property
    def is_loss(self) -> bool:
        return not (self.is_new_store or self.lacks_only_queues)


class Reading(Body):
    """A reader was served after all divergences up to `ms`, and after its topic's deletion at log offset `deleted_at`."""

    ms: int
    deleted_at: int | None = None
    rewound_from: int | None = None
    """This offset is doubted once more. The reader may crash before it has saved the corrected one."""


NEVER_READ = Reading(ms=-1)


class DivergenceFile(Body):
    known: list[Divergence] = field(default_factory=list)
    latest_ms: int = 0
    readers: dict[str, dict[str, Reading]] = field(default_factory=dict)
    made_at: dict[str, int] = field(default_factory=dict)


class Divergences(Table):
    """The table of the divergences, and of the readers that were checked since.

    `changed` is called after every change, to have the table saved and copied.
    """

    path = PATH
    kinds = ()

    def __init__(self, changed: Callable[[], None]) -> None:
        self.known: list[Divergence] = []
        """Oldest first."""
        self.latest_ms = 0
        """No divergence had a later time, not even one that has ended."""
        self.readers: dict[str, dict[str, Reading]] = {}
        """`topic@group@queue id` -> a client id or `ANY_MEMBER` -> its last check."""
        self.made_at: dict[str, int] = {}
        """The log's end at the creation of groups (with the prefix `deletion.GROUP`) and topics that are newer than a change."""
        self.refused: dict[Hashable, int] = {}
        """The doubtful commits that tools may repeat, also from another process. In memory only."""
        self.added = 0
        """Grows with each divergence of which this process learns."""
        self._reader_count = 0
        self._changed = changed

    @property
    def losses(self) -> list[Divergence]:
        return [one for one in self.known if one.is_loss]

    @property
    def may_reuse_offsets(self) -> bool:
        """Whether a divergence is known that makes offsets doubtful without further evidence, at least in some queues."""
        return any(not one.is_new_store for one in self.known)

    def add(self, new: Divergence) -> None:
        """Record a divergence. A new store replaces the earlier record of a new store.

        Its time is raised above that of all earlier divergences. Otherwise, after the clock is set back, an earlier `Reading` would seem to
        follow it.
        """
        new = replace(new, ms=max(new.ms, self.latest_ms + 1))
        known = [one for one in self.known if not (one.is_new_store and new.is_new_store)]
        if len(alike := [one for one in known if not one.is_new_store and one.is_loss == new.is_loss]) >= LOSSES_MAX:
            first, second = alike[:2]
            known[known.index(second)] = replace(second, at=min(first.at, second.at), end=max(first.end, second.end))
            known.remove(first)
        if not new.lacks_only_queues:
            self.made_at = {}  # the log may have ended below these offsets
        self.keep([*known, new])

    def keep(self, known: list[Divergence]) -> None:
        """Replace the list of divergences."""
        if known == self.known:
            return
        self.added += any(one not in self.known for one in known)
        self.known = known
        self.latest_ms = max([self.latest_ms, *(one.ms for one in known)])
        self._changed()

    def reading(self, queue: str, name: str, offset: int) -> Reading:
        """The last check of this reader. `NEVER_READ` if it has none, or if that check has rewound it from this very `offset`."""
        found = self.readers.get(queue, {}).get(name, NEVER_READ)
        return NEVER_READ if found.rewound_from == offset else found

    def note_reader(self, queue: str, name: str, reading: Reading) -> None:
        """Note that this reader's offsets come from the present history."""
        readers = self.readers.setdefault(queue, {})
        if (former := readers.get(name)) == reading:  # after a second rewind it may have reached that offset in this log
            reading = replace(reading, rewound_from=None)
        if former != reading:
            if former is None:
                self._reader_count += 1
            readers[name] = reading
            if self._reader_count > READERS_MAX:
                self._reader_count -= len(self.readers.pop(next(iter(self.readers))))
            self._changed()

    def note_made(self, name: str, log_end: int) -> None:
        """Note the log's end at the creation of a topic or group; see `made_at`."""
        self.made_at[name] = log_end
        if len(self.made_at) > READERS_MAX:
            del self.made_at[next(iter(self.made_at))]
        self._changed()

    def forget_readers(self) -> None:
        """Empty `readers` and `made_at`. Call this when no divergence or deletion is left for which they could count."""
        if self.readers or self.made_at:
            self._take_readers(DivergenceFile())
            self._changed()

    def load(self, text: bytes | None) -> None:
        if text is not None:
            found = decode_body(text, DivergenceFile)
            self.known = found.known
            self._take_readers(found)

    def replace(self, text: bytes) -> Steps[None]:
        """Take over a copy of the master's table."""
        found = yield from decode_table(text, DivergenceFile)
        if found.latest_ms >= self.latest_ms:  # else the copy is from a former master, and a JOIN has overtaken it
            self.keep(found.known)
        if (found.readers, found.made_at) != (self.readers, self.made_at):
            self._take_readers(found)
            self._changed()

    def _take_readers(self, found: DivergenceFile) -> None:
        self.readers = found.readers
        self.latest_ms = max(self.latest_ms, found.latest_ms)
        self.made_at = found.made_at
        self._reader_count = sum(map(len, self.readers.values()))

    def encode(self) -> Iterator[bytes]:
        return body_pieces(DivergenceFile(self.known, self.latest_ms, self.readers, self.made_at))

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        """Yield nothing, because this table is not written into the log."""
        return iter(())
