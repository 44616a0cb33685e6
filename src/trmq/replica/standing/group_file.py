"""`trmq/group.json`: what this store knows of its group, for a time when the other brokers cannot be asked.

    {"compared": true, "lacksFrom": 0, "slaves": 2}

* `lacksFrom`: the group's log begins at this offset, and this one later, because it began with its master's last file. Retention has not
  deleted the records between. So as an elected master, this broker serves no client, and hands over to one that has them.
* `compared`: the start of this log was compared with the group's. Without `lacksFrom`, only the group's retention has moved it since.
* `slaves`: the most slaves that this broker had at once, and at least 1 if it was one. A new controller waits a while for their logs.
* `knowsAllQueues`: this log began at 0, before retention moved its start. So the store knows where each emptied queue ended.
* `awaitsTables`: this broker has joined its group as a slave, and has not yet saved a copy of each table. So it supplies none to others.

A master of a manual group also has these:

* `goesOnAlone`: an operator has made it the master, and no slave has connected since. So it waits for none (`Admission`).
* `stoppedFor`: it began empty, and was stopped for another log, which the slaves at these addresses or a name server know (`empty_master`).

A slave of a manual group also has these:

* `copiedBelow`: for each table, the log offset below which its snapshot has each change (`log.change_reader`).
* `masterEnd`: its master's log has reached this offset. `lacksTables`: it has not copied all tables since it last joined a master.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

import msgspec
import trio
from msgspec.structs import replace

from trmq.common.file_seal import sealed
from trmq.common.remedies import forget
from trmq.errors import DiskFull, StoreMismatch, Unreadable
from trmq.host import Disk
from trmq.log import Store
from trmq.log.base.inventory import Inventory
from trmq.runtime.durable_file import read_file

PATH = "trmq/group.json"
GIVE_UP = f"to give them up, stop all brokers of the group and {forget(PATH)} on each"


class Known(msgspec.Struct, frozen=True, rename="camel"):
    """The content of the file. The module's docstring explains the fields."""

    compared: bool = False
    lacks_from: int | None = None
    slaves: int = 0
    copied_below: dict[str, int] = msgspec.field(default_factory=dict)
    master_end: int = 0
    lacks_tables: bool = False
    knows_all_queues: bool = False
    awaits_tables: bool = False
    goes_on_alone: bool = False
    stopped_for: tuple[str, ...] | None = None


def has_had_slaves(disk: Disk) -> bool:
    """Whether the store has had a slave or a master. A damaged file counts as a yes, because a lone broker rarely has one."""
    try:
        return msgspec.json.decode(read_file(disk, PATH) or b"{}", type=Known).slaves > 0
    except (ValueError, Unreadable):
        return True


class GroupFile:
    """Holds the content of `trmq/group.json` as `known`. Changes stay in memory until `save`.

    It lives as long as the store is open. Raises `StoreMismatch` if the file is damaged.
    """

    def __init__(self, store: Store, inventory: Inventory | None = None) -> None:
        self._inventory = inventory or Inventory(store.disk)
        self._store = store
        self._writing = trio.Lock()
        self._handed_over = False
        try:
            content = read_file(store.disk, PATH)
            self.known = self._saved = Known() if content is None else msgspec.json.decode(content, type=Known)
        except (ValueError, Unreadable) as error:
            raise StoreMismatch(f"{PATH} in the data directory cannot be read ({error}): {forget(PATH)} to start without it") from None
        # The log has got its older segments. Otherwise it would seem to lack them again when retention has deleted them.
        if store.max_phy and self.lacks_from is None:
            self.known = replace(self.known, lacks_from=None)

    @property
    def is_empty(self) -> bool:
        """Whether this store has neither followed a master nor been one, or only under Apache or an earlier trmq."""
        return self.known == Known()

    @property
    def unsaved(self) -> bool:
        return self.known != self._saved

    @property
    def lacks_from(self) -> int | None:
        """The start of the group's log, if this one begins later."""
        start = self.known.lacks_from
        return start if start is not None and start < self._store.min_phy else None

    @property
    def lack(self) -> str:
        """A sentence for the operator about `lacks_from`, or "" if this log lacks nothing."""
        start = self.lacks_from
        return "" if start is None else f"this broker lacks the group's older records, from offset {start} to {self._store.min_phy}"

    @property
    def may_lack_queues(self) -> bool:
        """Whether this log may have been copied after all messages of some queue had expired."""
        return self._store.min_phy > 0 and not self.known.knows_all_queues

    def note_queues(self, *, knows_all: bool) -> None:
        self.known = replace(self.known, knows_all_queues=knows_all)

    def compare(self, start: int, *, will_skip: bool = False) -> None:
        """Note whether this log lacks older records of the group's log, which begins at `start` by a master's word.

        `will_skip` says that an empty log is about to begin later than `start`.
        """
        known = self.known
        store = self._store
        if not store.max_phy:
            self.known = replace(known, compared=True, lacks_from=start if will_skip else None, knows_all_queues=False)
        # A log that was compared and lacked nothing is not compared again: only retention has moved its start since.
        elif known.lacks_from is not None or not known.compared:
            start = max(start, known.lacks_from or 0)
            self.known = replace(known, compared=True, lacks_from=start if start < store.min_phy else None)

    def note_whole(self) -> None:
        """Note that the group's log begins where this one does."""
        self.known = replace(self.known, compared=True, lacks_from=None)

    def note_slaves(self, count: int) -> None:
        """Note that this broker has `count` slaves. Only the highest count is kept."""
        self.known = replace(self.known, slaves=max(count, self.known.slaves), goes_on_alone=self.known.goes_on_alone and not count)

    def note_alone(self) -> None:
        """Note that an operator wants this master to serve without its former slaves, until one connects."""
        self.known = replace(self.known, goes_on_alone=self.known.slaves > 0)

    def note_stopped(self, slaves: tuple[str, ...] | None) -> None:
        """Note that this master was stopped for another log, which these slaves have. None says that it waits no longer."""
        self.known = replace(self.known, stopped_for=slaves)

    def note_joined(self) -> None:
        """Note that this broker is a slave. If the store is new to its group, it lacks the group's tables."""
        if not self.known.slaves:
            self.known = replace(self.known, slaves=1, awaits_tables=True)

    def note_all_tables_saved(self) -> None:
        self.known = replace(self.known, awaits_tables=False)

    def note_copy(self, path: str, below: int) -> None:
        """Note that the snapshot of the table at `path` has each change below the log offset `below`."""
        self.known = replace(self.known, copied_below=self.known.copied_below | {path: below})

    def end_copies_with_log(self) -> None:
        """Lower `copied_below` to the log's end.

        Call this before another master may continue the log, because no snapshot covers that master's records.
        """
        lowered = {path: min(below, self._store.max_phy) for path, below in self.known.copied_below.items()}
        self.known = replace(self.known, copied_below=lowered)

    def note_tables(self, *, lacking: bool) -> None:
        self.known = replace(self.known, lacks_tables=lacking)

    def note_master_end(self, end: int, *, handed_over: bool = False) -> None:
        """Note that the master's log has reached `end`. If this log has reached it too, 0 is noted.

        `handed_over` says that the master stops or is demoted, and stores nothing more. That is not saved in the file.
        """
        self.known = replace(self.known, master_end=end if end > self._store.max_phy else 0)
        self._handed_over = handed_over

    @property
    def lost_by_promotion(self) -> str:
        """A text for the operator: what a manual group loses or may lose if this slave becomes its master."""
        store = self._store
        lacks = list[str]()
        if (behind := self.known.master_end - store.max_phy) > 0:
            lacks.append(f"at least the last {behind} bytes of its master's log")
        if (start := self.lacks_from) is not None:
            lacks.append(f"the older records from offset {start} to {store.min_phy}")
        if self.known.lacks_tables:
            lacks.append("a new copy of its master's metadata")
        if self._handed_over and not lacks:
            return (
                "this broker has everything up to its master's leadership transfer; it lacks messages and changes only if another master "
                "has run since"
            )
        certain = f"lacks {' and '.join(lacks)}, and " if lacks else ""
        # If the slave lacks tables, it may also lack older changes that have no records. Then the last record's time says nothing.
        is_dated = store.max_phy and store.last_store_ms and not self.known.lacks_tables
        last = datetime.fromtimestamp(store.last_store_ms // 1000, UTC)
        since = f" after {last:%Y-%m-%d %H:%M:%S} UTC, the time of its last record" if is_dated else ""
        return (
            f"this broker {certain}may lack the messages and changes that the former master accepted{since}: repeat the purges and the "
            "changes of users, permissions, topics, consumer groups and settings that were made then"
        )

    async def save(self) -> None:
        """Write the file if `known` has changed. A full disk raises nothing, and the next call tries again."""
        if self.unsaved:
            async with self._writing:
                with suppress(DiskFull):
                    if (known := self.known) != self._saved:
                        await self._inventory.replace(PATH, sealed(msgspec.json.encode(known)))
                        self._saved = known
