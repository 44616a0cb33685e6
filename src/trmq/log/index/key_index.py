"""The key index: from `topic#key` to log offsets, in files that Apache's `IndexService` reads and continues.

A file is full at `entries_max - 1` entries. The next one is named by wall time. The index stores only hashes, so a query returns
*candidates*. The caller reads the records and compares their keys (ref:store#S10).

Rules
- Apache's index is not crash safe (ref:store#S11). Here a finished `write_back` makes all earlier puts durable. A file is completed before
  the next one begins, so the disk always holds a prefix of the puts.
- A record's entries go into one file, if they fit. Records that are dispatched again are skipped. A record with only some of its keys
  (Apache was killed in between) gets the rest.
- Entry times count from the file's first entry. So an earlier record (the wall clock was set back far) begins a new file.
- Some keys are put later. A few keys are *gathered* until there are enough for one put. Very many keys *wait*, and are put in steps.
  `write_back` and queries put both kinds first.
- The index is derived data. A damaged file is logged, noted in `problems`, and not used. It never prevents a start.
  A start builds it again from the log, with all later files. So a broker that meets damage opens its store again (`watch`).

Source: ref:store#3; `IndexService`. Upholds P-IDX-1, P-IDX-2, P-IDX-3.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, suppress
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import groupby, islice
from operator import itemgetter
from typing import TypeAlias

from trmq import kernel
from trmq.errors import DiskFull, LogError, Unreadable
from trmq.host import Disk, File, NotInMemory
from trmq.log.base.cold_reads import IndexDamaged
from trmq.log.base.index_files import CHECK_FOLDER, CorruptIndex, FileCache, ToSync
from trmq.log.index.index_file import HEADER_SIZE, PACKED_KEY, IndexFile
from trmq.message import java_hash_extend

logger = logging.getLogger("trmq.broker")

MAY_MISS = "a query by key can miss messages until the message store is opened again"
"""The end of the warning about damage in an open store that no broker watches."""
INDEX_SLOTS = 5_000_000
"""Hash slots in each file."""
INDEX_ENTRIES = 20_000_000
"""Places for entries in each file. Place 0 is never used."""
QUERY_MAX = 64
"""Most offsets one query returns (Apache's maxMsgsNumBatch)."""
KEYS_A_STEP = 1500
"""The keys that one step puts, unless one record has more. Each takes one or two microseconds."""
KEY_CHARS = 64
"""In `_weight`, this many characters count as one more key, because each character is hashed."""
PACKED_SHARE = 16
"""In `_weight`, this many packed keys count as one key. The kernel has hashed them already."""
GATHERED_MAX = 32
"""Up to this many keys are gathered, because one put of all is much cheaper."""
WAITING_MAX = 50_000
"""With more waiting keys, senders of many keys must wait. Keys can arrive faster than they are indexed."""
SECOND_MS = 1000
"""The index knows times to the second."""

Keys: TypeAlias = tuple[str, Sequence[str], int, int]
"""A record for the index: topic, keys, log offset, store time in ms."""
Indexed: TypeAlias = Keys | bytes
"""The kernel gives the keys of consecutive records as bytes: a `PACKED_KEY` for each."""


class KeyIndex:
    """The key index of one store: all files under `folder`, and the keys that are not put yet.

    Call `load` once before anything else. `wall_ms` names new files.

    Entries are put in the order of the log, and only into the newest file. Put, query, truncation and write-back all depend on the order
    of the files and of the waiting keys.
    """

    def __init__(
        self, disk: Disk, wall_ms: Callable[[], int], folder: str = "index", slots: int = INDEX_SLOTS, entries_max: int = INDEX_ENTRIES
    ) -> None:
        self.folder = folder
        self.problems: list[str] = []
        """Problems found in the files, one sentence each."""
        self.rebuild_from: int | None = None
        """Log offset from which records must be dispatched again because a damaged file was dropped; None if nothing is missing."""
        self.waiting: deque[Indexed] = deque()
        """Records whose keys are still to be put; see `put_more`."""
        self.keys_waiting = 0
        """The sum of `_weight` over `waiting`."""
        self.lacks_record: Callable[[int], bool] = lambda _phy: False
        """Whether no record begins at a log offset at which one should."""
        self._damaged: dict[str, str] = {}
        """By path: the problem of each file that `close` empties, so that the next start builds it again."""
        self._on_damage: Callable[[str, str], None] | None = None
        self._gathered: list[Indexed] = []
        """Records with few keys, collected for one put. It is empty while records are `waiting`."""
        self._gathered_keys = 0
        self._disk = disk
        self._wall_ms = wall_ms
        self._slots = slots
        self._entries_max = entries_max
        self._cache = FileCache(disk, limit=32)  # an index file and its check file take one handle each
        self._files: list[IndexFile] = []  # oldest first
        self._end = -1
        """The log offset of the last indexed record, or -1."""
        self._last_name = ""
        """The highest file name so far. Each new name must be higher."""
        self._names_changed = False
        """Files were made or removed, so the folder needs a sync."""

    # --- state

    @property
    def end_phy(self) -> int:
        """Log offset of the last record indexed, 0 if there is none."""
        return max(self._end, 0)

    @property
    def last_store_ms(self) -> int:
        """Store time of the last record indexed, 0 if there is none."""
        return self._files[-1].end_ms if self._files else 0

    @property
    def paths(self) -> list[str]:
        return [file.path for file in self._files]

    @property
    def files(self) -> list[IndexFile]:
        return self._files[:]

    def spans(self) -> dict[str, tuple[int, int]]:
        """For each file with durable entries, by path: the log offsets of its first and its last record."""
        return {file.path: (file.begin_phy, file.end_phy) for file in self._files if file.is_saved}

    def _kept(self, files: list[IndexFile]) -> Iterator[IndexFile]:
        """Yield the files that still exist when they are reached. Using an expired file would create it again."""
        return (file for file in files if file in self._files)

    # --- put

    def put(self, topic: str, keys: Sequence[str], phy: int, store_ms: int) -> None:
        """Index the record at log offset `phy` under each key. This writes to memory only, so a full disk shows first in `write_back`.
        Slots are read on first use. Records must come in log order. A record that is already indexed is skipped."""
        if keys:
            self._put_hashes([key_hash(topic, key) for key in keys], phy, store_ms)

    def _put_hashes(self, hashes: list[int], phy: int, store_ms: int) -> None:
        """Put the key hashes of one record, without those that are indexed already. Begin a new file where that is needed."""
        if phy <= self._end:
            if phy < self._end:
                return
            # The last record is dispatched again. Apache's broker may have been killed between two of its keys, so add the rest.
            hashes = hashes[self._entries_of_last() :]
            if not hashes:
                return
        file = self._files[-1] if self._files else self._add_file()
        # The file is full, or the clock was set back: an entry cannot hold a time before that of the file's first entry.
        if not file.room or store_ms < file.begin_ms - SECOND_MS:
            file = self._add_file()
        if file.room < len(hashes):
            # A record's keys stay together, so that a file's header tells which records it covers. They are split only if even an empty
            # file is too small for them.
            while len(hashes) > self._entries_max - 1:
                part = file.room
                self._put([(key_hash, phy, store_ms) for key_hash in hashes[:part]])
                hashes = hashes[part:]
                file = self._add_file()
            if file.room < len(hashes):
                file = self._add_file()
        self._put([(key_hash, phy, store_ms) for key_hash in hashes])
        self._end = phy

    def put_all(self, records: Sequence[Indexed]) -> None:
        """Put these records together, which is cheaper. If they have very many or very few keys, some wait for `put_more`."""
        self._gathered += records
        self._gathered_keys += sum(map(_weight, records))
        if self.waiting or self._gathered_keys > GATHERED_MAX:
            self.put_more()

    def put_more(self) -> bool:
        """Put the gathered keys, or the next step's share of the waiting keys. Returns whether more are left."""
        some = self._gathered
        weight = self._gathered_keys
        waiting = self.waiting
        self._gathered = []
        self._gathered_keys = 0
        if waiting or weight > KEYS_A_STEP:
            waiting += some
            some = []
            left = KEYS_A_STEP
            while waiting and left > 0:
                some.append(waiting.popleft())
                left -= _weight(some[-1])
            self.keys_waiting += weight - (KEYS_A_STEP - left)
        if some:
            # The caller may be a query, whose cold reads raise `NotInMemory`. A put must not stop half way, so it may wait for the disk.
            memory_only = self._disk.memory_only
            self._disk.memory_only = False
            try:
                self._put_all(some)
            finally:
                self._disk.memory_only = memory_only
        return bool(waiting)

    def _catch_up(self) -> Iterator[None]:
        """Put the keys that wait now, with pauses. Later keys are left, because they may never stop coming."""
        self.put_more()
        for _ in range(0, self.keys_waiting, KEYS_A_STEP):
            yield None
            if not self.put_more():
                return

    def _put_all(self, records: Sequence[Indexed]) -> None:
        unpacked = [record for record in records if not isinstance(record, bytes)]
        if len(unpacked) == len(records):
            self._put_keys(unpacked)
        else:  # the few records that the kernel has left to Python must not cut one put into many
            self._put_packed(b"".join([record if isinstance(record, bytes) else _packed(*record) for record in records]))

    def _put_keys(self, records: list[Keys]) -> None:
        """Put these records with one call if the newest file takes them all, and otherwise one by one."""
        entries = [(key_hash(topic, key), phy, store_ms) for topic, keys, phy, store_ms in records for key in keys]
        if entries and self._takes(len(entries), entries[0][1], min(record[3] for record in records)):
            self._put(entries)
            self._end = entries[-1][1]
        else:
            for record in records:
                self.put(*record)

    def _put_packed(self, keys: bytes) -> None:
        """Like `_put_keys`, for a sequence of `PACKED_KEY`."""
        first = PACKED_KEY.unpack_from(keys)
        last = PACKED_KEY.unpack_from(keys, len(keys) - PACKED_KEY.size)
        if self._takes(len(keys) // PACKED_KEY.size, first[1], kernel.native.earliest_ms(keys)):
            self._put(keys)
            self._end = last[1]
        else:
            for (phy, store_ms), entries in groupby(PACKED_KEY.iter_unpack(keys), itemgetter(1, 2)):
                self._put_hashes([entry[0] for entry in entries], phy, store_ms)

    def _takes(self, count: int, first_phy: int, earliest_ms: int) -> bool:
        """Whether `count` entries are all new, and all belong into the newest file.

        `earliest_ms` is their lowest store time. That need not be the first entry's: the clock may step back and forth between them.
        """
        if not self._files or first_phy <= self._end:
            return False
        return self._files[-1].room >= count and earliest_ms >= self._files[-1].begin_ms - SECOND_MS

    def _put(self, entries: list[tuple[int, int, int]] | bytes) -> None:
        """Put entries into the newest file.

        If its slots are unreadable, they go into a new file, which needs no disk access. A query must find each stored message.
        """
        try:
            self._files[-1].put_all(entries)
        except LogError as error:
            self.note_damage(self._files[-1], f"{self._files[-1].path}: new keys go to a new file: {error}")
            self._add_file().put_all(entries)

    def _entries_of_last(self) -> int:
        """How many keys of the last record are indexed already. They span files if it has more keys than a file holds."""
        found = 0
        for file in reversed(self._files):
            here = file.entries_of_last(self._end)
            found += here
            if here < file.count - 1:
                break
        return found

    def _add_file(self) -> IndexFile:
        """Begin a new file, which takes all further puts. It reaches the disk with the next `write_back`."""
        name = _name_of(self._wall_ms())
        if name <= self._last_name:
            # The clock stood still or went back, as local time does in autumn. But the names give the order of the files.
            name = _next_name(self._last_name)
        self._last_name = name
        file = IndexFile(self._cache, f"{self.folder}/{name}", self._slots, self._entries_max)
        if self._files:
            self._files[-1].leave()
        self._files.append(file)
        return file

    # --- query

    def query(self, topic: str, key: str, max_count: int, begin_ms: int, end_ms: int) -> list[int]:
        """Log offsets of records that may have this key and were stored in [begin_ms, end_ms], newest first, at most 64."""
        found = (phy for phy in self.candidates(topic, key, begin_ms, end_ms) if isinstance(phy, int))
        return list(islice(found, min(max_count, QUERY_MAX)))

    def candidates(self, topic: str, key: str, begin_ms: int, end_ms: int) -> Iterator[int | NotInMemory | None]:
        """Yield the offsets of `query`, once each and without a limit, so that the caller can skip hash collisions and go on.

        None is a pause. With `Disk.memory_only`, it also yields the ranges that the caller must load. Other tasks may put and delete
        between any two steps. Damage is noted in `problems`. Under `watch`, the search then yields only `IndexDamaged`.
        """
        yield from self._catch_up()
        wanted = key_hash(topic, key)
        last = -1
        for file in self._kept(self._files[::-1]):
            try:
                for phy in file.find(wanted, begin_ms, end_ms):
                    if file.problem is not None and self._on_damage is not None:
                        break  # a newer record may be missing, and the caller would take this one for the newest
                    if isinstance(phy, int) and phy != last:
                        yield from self._check_candidate(file, phy)
                    if phy != last:
                        last = phy if isinstance(phy, int) else last
                        yield phy
                    if file not in self._files:
                        break  # expired meanwhile
            except (CorruptIndex, Unreadable) as error:
                self.note_damage(file, str(error))
            if file.problem is not None:
                self.note_damage(file, file.problem)
            while self._on_damage is not None and file.path in self._damaged:
                yield IndexDamaged()

    def _check_candidate(self, file: IndexFile, phy: int) -> Iterator[NotInMemory]:
        """Raise `CorruptIndex` if no record begins at this log offset. Yields the ranges to load first."""
        while True:
            try:
                # A truncation may have removed the record during a load.
                if self.lacks_record(phy) and phy <= self._end:
                    raise CorruptIndex(f"{file.path}: an entry points to log offset {phy}, where no record begins")
                return
            except NotInMemory as missing:
                yield missing

    # --- damage

    def watch(self, on_damage: Callable[[str, str], None]) -> None:
        """Call `on_damage` with the path and the problem of each damaged file. The caller must then open the store again."""
        self._on_damage = on_damage
        for path, problem in self._damaged.items():
            on_damage(path, problem)

    def note_damage(self, file: IndexFile, problem: str) -> None:
        """Note that a file of the open store is damaged."""
        self._damaged.setdefault(file.path, problem)
        if self._on_damage is None:
            self._note(problem, MAY_MISS)
        else:
            self._on_damage(file.path, problem)

    # --- load, truncation and retention

    def load(self, *, clean: bool, trusted_ms: int | None = None, needed: Collection[str] = ()) -> None:
        """Open the existing files. After an unclean stop of Apache's broker, pass its checkpoint's indexMsgTimestamp as `trusted_ms`. Files
        that end later are unreliable and are removed, as Apache does (`IndexService#load`). The files in `needed` must have entries."""
        names = self._disk.names(self.folder)
        for name in sorted({*names, *(path.rpartition("/")[2] for path in needed)}):
            if name.isdecimal() and len(name) == 17:
                self._last_name = name
                file = IndexFile(self._cache, f"{self.folder}/{name}", self._slots, self._entries_max)
                if self.rebuild_from is None and name in names and self._load_file(file, clean, trusted_ms):
                    self._files.append(file)
                    self._end = file.end_phy
                else:
                    if self.rebuild_from is None and file.path in needed:
                        self._note(f"{file.path} has vanished, or has lost its entries")
                        self.rebuild_from = self.end_phy
                    self._remove(file)  # also every file after a lost one, because entries are put in log order only
        if self._files and not clean:
            # A killed broker may not have synced the newest header and the file's name.
            self._files[-1].save_again()
            self._names_changed = True

    def _load_file(self, file: IndexFile, clean: bool, trusted_ms: int | None) -> bool:
        """Load one file, and return whether it has usable entries. Sets `rebuild_from` if entries are lost."""
        if self._disk.size_of(file.path) == 0:  # power failed while it was made
            return False
        try:
            file.load(clean=clean)
        except (CorruptIndex, Unreadable) as error:
            self._note(str(error))
        else:
            if file.repaired:
                self._note(f"{file.path}: the header did not fit the entries and was derived from them again")
            if file.count <= 1 or trusted_ms is None or file.end_ms <= trusted_ms:
                return file.count > 1
        self.rebuild_from = self.end_phy
        return False

    def to_load(self) -> Iterator[NotInMemory]:
        """The ranges to load before the first put, because puts cannot wait for the disk."""
        for file in self._files[-1:]:
            yield from file.slots_to_load()
            if file.problem is not None:
                self.note_damage(file, file.problem)

    def truncate(self, phy: int) -> None:
        """Drop the entries from log offset `phy` on. After an unclean stop, pass the last proven point. Pass the log's end only if a
        `write_back` follows before the next append."""
        while self.put_more():
            pass
        while self._files and self._files[-1].end_phy >= phy:
            file = self._files[-1]
            file.truncate(phy)
            if file.count > 1:
                self._end = file.end_phy
                return
            self._files.pop()
            self._remove(file)
            self._end = self._files[-1].end_phy if self._files else -1

    def shrink(self, phy: int) -> bool:
        """One short step of a truncation at `phy`, see `IndexFile.shrink`. Returns whether another step is needed."""
        if self.put_more():
            return True
        if not self._files or self._files[-1].end_phy < phy:
            return False
        if self._files[-1].begin_phy >= phy:
            self._remove(self._files.pop())
        else:
            self._files[-1].shrink(phy)
        self._end = self._files[-1].end_phy if self._files else -1
        return True

    def delete_below(self, min_phy: int) -> None:
        """Remove files that hold only records below log offset `min_phy`; never the newest."""
        while len(self._files) > 1 and self._files[0].end_phy < min_phy:
            self._remove(self._files.pop(0))

    def remove_all(self) -> None:
        """Remove every file: the index is to be built again."""
        for file in self._files:
            self._remove(file)
        self._files.clear()
        self.waiting.clear()
        self._gathered.clear()
        self.keys_waiting = self._gathered_keys = 0
        self._end = -1

    def _remove(self, file: IndexFile) -> None:
        file.checks.remove()
        self._cache.drop(file.path)
        self._disk.remove(file.path)
        self._names_changed = True

    def _note(self, problem: str, effect: str = "the broker repairs it during this start") -> None:
        """Add a problem to `problems` and log it, unless it is known already."""
        if problem not in self.problems:
            self.problems.append(problem)
            logger.warning("the key index is damaged (%s): %s", problem, effect)

    # --- write back

    def write_back(self) -> Iterator[ToSync]:
        """Make all earlier puts durable, in steps.

        The caller syncs the files of each step before it takes the next. Puts may go on between steps. Raises `DiskFull` or
        `DiskFailed`. No entry is lost then, or if the caller stops between two steps.
        """
        for _ in self._catch_up():
            yield ToSync([], [])
        for file in self._kept([file for file in self._files if file.dirty]):
            if not file.made:  # this write-back creates the file
                file.checks.remove()  # a crash may have left those of an earlier file with this name
                self._names_changed = True
            yield from self._write_file(file, file.write_back())
        if self._names_changed:
            yield from self._step([])

    def write_truncation(self) -> Iterator[ToSync]:
        """Make a truncation durable, in steps like `write_back`. It writes no new entries."""
        for file in self._kept(self._files[:]):
            yield from self._write_file(file, file.write_repair())
        if self._names_changed:
            yield from self._step([])

    def _write_file(self, file: IndexFile, steps: Iterator[File | None]) -> Iterator[ToSync]:
        """Yield the write steps of one file. Its handle stays open while the caller syncs it."""
        if file.problem is not None:  # a put or a truncation has met it, and these steps would hide it
            self.note_damage(file, file.problem)
        for handle in steps:
            paths = (file.path if handle is None else handle.path,)
            self._cache.pin(paths)
            yield from self._step([] if handle is None else [handle])
            self._cache.unpin(paths)
            if file not in self._files:
                break  # it was truncated or has expired meanwhile

    def _step(self, files: list[File]) -> Iterator[ToSync]:
        """Yield one sync of `files`, and of the folders if files were made or removed.

        If the caller does not finish this step, a later step syncs the folders.
        """
        changed = self._names_changed
        self._names_changed = False
        done = False
        try:
            yield ToSync(files, self._folders() if changed else [])
            done = True
        finally:
            self._names_changed |= changed and not done

    def _folders(self) -> list[str]:
        """The folders in which files of the index are made and removed."""
        folders = {self.folder, self.folder.rpartition("/")[0]}
        if self._disk.is_folder(CHECK_FOLDER):
            folders.add(CHECK_FOLDER)
        return sorted(folders)

    def close(self) -> None:
        """Close the handles without writing. Call `write_back` first.

        Of a damaged file, only an invalid header is left, so that the next start builds it again. Without the file, only the ledger would
        tell that start, and a full disk removes the ledger.
        """
        self._cache.close()
        for path in [path for path in self.paths if path in self._damaged]:
            with suppress(DiskFull), closing(self._disk.open(path)) as file:
                file.truncate(HEADER_SIZE)
                file.write_at(0, b"\xff" * HEADER_SIZE)


def _weight(record: Indexed) -> int:
    """The cost of indexing, counted in keys that Python hashes."""
    if isinstance(record, bytes):
        return 1 + len(record) // (PACKED_KEY.size * PACKED_SHARE)
    return len(record[1]) + len("".join(record[1])) // KEY_CHARS


def _packed(topic: str, keys: Sequence[str], phy: int, store_ms: int) -> bytes:
    return b"".join([PACKED_KEY.pack(key_hash(topic, key), phy, store_ms) for key in keys])


def key_hash(topic: str, key: str) -> int:
    """|String.hashCode| of `topic#key`, with Integer.MIN_VALUE taken as 0 (`IndexFile#indexKeyHashMethod`)."""
    code = java_hash_extend(_of_topic(topic), key)
    return code if code < 0x80000000 else 0x100000000 - code & 0x7FFFFFFF


@lru_cache(maxsize=1 << 16)
def _of_topic(topic: str) -> int:
    """The hash of `topic#`, with which each key's hash begins.

    The cache is large because a start after a kill meets the topics in any order.
    """
    return java_hash_extend(0, f"{topic}#")


def _name_of(ms: int) -> str:
    """A file name in local time, like Apache's. Apache reads the files in the order of their names."""
    return _text(datetime.fromtimestamp(ms // 1000) + timedelta(milliseconds=ms % 1000))


def _text(at: datetime) -> str:
    return f"{at:%Y%m%d%H%M%S}{at.microsecond // 1000:03d}"


def _next_name(name: str) -> str:
    """The name one millisecond later; if it isn't a time at all, the next number."""
    try:
        return _text(datetime.strptime(name + "000", "%Y%m%d%H%M%S%f") + timedelta(milliseconds=1))
    except ValueError:
        return f"{int(name) + 1:017d}"
