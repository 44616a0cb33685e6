"""Keeps the offsets of broadcasting consumers in files of Java's format: one file for each member of a group on this host.

**Format**: the first member uses `<ip>@DEFAULT/<group>/offsets.json` and its `.bak`, as Java's client does. Further members use
`offsets.2.json` and so on. The content is `{"offsetTable":{<MessageQueue>:offset},"seenMs":...,"sinceMs":...,"beganMs":{topic:...},
"lastRead":{"topic@broker@id":trail},"notedMs":{"topic@broker@id":...}}`, and is replaced whole. A member locks its file while it runs. A
power cut may tear the file, so the `.bak` is replaced only by synced content.

Offsets become invalid when a topic is re-created or a broker loses its disk. So the file also names the last messages read
(`trmq.wire.trail`). trmq's brokers check them and move the member back. For Apache's brokers, and for queues from which nothing was read,
the file also has the time of each commit (`start_offsets`).

Members have no names, so a starting member cannot know which file was its own. All members start at the lowest offsets of those that last
ran together. Each gets every message, some twice. A file that stayed unused during another member's whole last run does not count. It is
kept for an additional member, and deleted after a day.

A machine's address may change, as with a restarted container or a laptop. The first member at a new address copies the files of the most
recent address, unless they are in use.

Source: `LocalFileOffsetStore`; ref:client#13.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import TypeVar

import attrs
import trio

from trmq.client.fetch.offsets import NO_TRAILS
from trmq.errors import ConfigError, LogError, RemoteProtocolError, StoreLocked, Unreadable
from trmq.host import Host
from trmq.message import MessageQueue
from trmq.runtime.durable_file import Replacement, read_file, replace_file
from trmq.wire import fastjson
from trmq.wire.trail import Trail, newest_ms

from .start_offsets import CLOCKS_APART_MS

K = TypeVar("K")
logger = logging.getLogger("trmq.client")

ABANDONED_MS = 24 * 3600 * 1000
"""A file is deleted if it was last written this long before the newest file."""
FULL_RUN_MS = 60_000
"""After this time, a running member concludes that the members that have not run with it are gone.

A member that is killed earlier cannot tell that. The others may have been about to start.
"""
DEFAULT = "@DEFAULT"
"""Java's default instance name. It follows the IP address."""
STARTING_S = 0.2
"""A starting member locks all files for a moment. So another member waits this long and tries again before it creates a file."""


@attrs.frozen
class Progress:
    """The content of one file."""

    table: Mapping[MessageQueue, int] = attrs.Factory(dict)
    seen_ms: int = 0
    """When the member last wrote the file."""
    since_ms: int = 0
    """Members that were not seen since this time are gone, as far as this member knows."""
    began: Mapping[str, int] = attrs.Factory(dict)
    """Topic -> since when (ms) it is consumed."""
    trails: Mapping[str, str] = attrs.Factory(dict)
    """The last messages read, by `name_of(queue)`."""
    noted: Mapping[str, int] = attrs.Factory(dict)
    """When (ms) each offset was committed, by `name_of(queue)`."""

    def lacks(self, queue: MessageQueue) -> bool:
        """Whether the member consumes the topic but never had this queue. Then it is behind every member with an offset there."""
        return queue.topic in self.began and queue not in self.table

    def encode(self) -> bytes:
        content = {"offsetTable": self.table, "seenMs": self.seen_ms, "sinceMs": self.since_ms, "beganMs": self.began}
        return fastjson.dumps({**content, "lastRead": self.trails, "notedMs": self.noted}, quoted_keys=True)

    def known_at(self, now_ms: int) -> Progress:
        """Return a copy without times that are later than `now_ms`. A wrong clock wrote those, so they say nothing about other members."""
        since_ms = self.since_ms if self.since_ms <= now_ms else 0
        return attrs.evolve(self, seen_ms=min(self.seen_ms, now_ms), since_ms=since_ms)


def last_seen(found: Mapping[int, Progress]) -> Progress:
    """Return the progress that was written last, or an empty one."""
    return max(found.values(), key=lambda progress: progress.seen_ms, default=Progress())


def furthest_behind(found: Mapping[int, Progress]) -> tuple[dict[MessageQueue, int], dict[int, bool]]:
    """Find the offsets at which a member starts: the lowest of the members that ran last. `found` has the files by their number.

    A queue that one of those members `lacks` gets no offset. The second result has the numbers of all other files, each with True if the
    file is unused for a day.
    """
    last = last_seen(found)
    gone = {number: progress.seen_ms < last.seen_ms - ABANDONED_MS for number, progress in found.items()}
    gone = {number: for_long for number, for_long in gone.items() if for_long or found[number].seen_ms < last.since_ms}
    recent = [progress for number, progress in found.items() if number not in gone]
    table = least(progress.table for progress in recent)
    return {queue: offset for queue, offset in table.items() if not any(progress.lacks(queue) for progress in recent)}, gone


def name_of(queue: MessageQueue) -> str:
    return f"{queue.topic}@{queue.broker_name}@{queue.queue_id}"


def oldest_trails(queues: Iterable[MessageQueue], recent: list[Progress]) -> dict[str, str]:
    """The oldest trail of each queue. Times are compared, because an offset from before a topic was re-created may be larger."""
    return {name: min((progress.trails.get(name, "") for progress in recent), key=newest_ms) for name in map(name_of, queues)}


def least(tables: Iterable[Mapping[K, int]]) -> dict[K, int]:
    """Merge the tables, with the lowest value of each key."""
    found: dict[K, int] = {}
    for table in tables:
        for key, value in table.items():
            found[key] = min(value, found.get(key, value))
    return found


class LocalOffsets:
    """Keeps the progress of one broadcasting member in a file. It implements `Offsets`.

    It is an async context manager, and holds the file's lock during the block.
    """

    def __init__(self, host: Host, group: str, client: str = "", *, topics: Iterable[str] = ()) -> None:
        self._topics = tuple(topics)
        """The next run continues these topics, even if this run never gets one of their queues."""
        self._host = host
        self._disk = host.disk
        self._group = group
        self._client = client or host.local_ip() + DEFAULT
        self._folder = f"{self._client}/{group}"
        self._number = 0
        """The number of the file that this member has locked, from 1 on. 0 while it has none."""
        self._table: dict[MessageQueue, int] = {}
        self._began: dict[str, int] = {}
        self._trails: dict[str, str] = {}
        self._noted: dict[str, int] = {}
        self._committed: set[MessageQueue] = set()
        """The queues that were committed in this run."""
        self._began_ms = self._since_ms = 0
        """`_began_ms` is when this run began. `_since_ms` is the `Progress.since_ms` that it found in the newest file."""
        self._backing_up = trio.Lock()

    def _path(self, number: int) -> str:
        return f"{self._folder}/offsets.json" if number == 1 else f"{self._folder}/offsets.{number}.json"

    async def __aenter__(self) -> None:
        """Lock a file and load the offsets. Raises `ConfigError` if the folder cannot be written."""
        try:
            free = self._lock_free()
            # The group has no file at this address, and no other member has begun one. The machine's address may have changed.
            if free == self._numbers() == [1] and not self._disk.exists(self._path(1)):
                self._copy_former()
                free += self._lock_free()
            if not free:
                await trio.sleep(STARTING_S)
                free = self._lock_free() or [self._lock_new()]
            self._take(free)
            with trio.CancelScope(shield=True):  # a cancellation would leave the file locked
                await self._back_up()
        except (ConfigError, LogError, OSError) as error:
            self._close()
            reason = error.__cause__ or error
            where = f"the progress of a broadcasting consumer cannot be kept in {self._folder}"
            raise ConfigError(f"{where}: {reason}; give trmq.connect an offsets_folder that can be written") from error

    async def __aexit__(self, *exc: object) -> None:
        try:
            self._write(self._number, self._progress(complete=True))
        except (ConfigError, LogError) as error:
            logger.warning(
                "the offset file %s was not written, so messages may be delivered again after a restart: %s",
                self._path(self._number),
                error,
            )
        finally:
            self._close()

    def _close(self) -> None:
        if self._number:
            self._disk.unlock(self._path(self._number) + ".lock")
            self._number = 0

    def _numbers(self) -> list[int]:
        """Return the numbers of the group's files, sorted. 1 is always among them, even if that file does not exist."""
        names = self._disk.names(self._folder)
        return [1, *sorted(int(name[8:-5]) for name in names if name.startswith("offsets.") and name[8:-5].isdigit())]

    def _lock(self, number: int) -> bool:
        try:
            self._disk.lock(self._path(number) + ".lock")
        except StoreLocked:
            return False
        return True

    def _lock_free(self) -> list[int]:
        """Lock every file that no other member has locked, and return their numbers."""
        return [number for number in self._numbers() if self._lock(number)]

    def _copy_former(self) -> None:
        """Copy the files of the address that was used last to this new address. An address with a running member is passed over."""
        files: dict[int, Progress] = {}
        for client in self._disk.names(""):
            former = LocalOffsets(self._host, self._group, client)
            if client != self._client and client.endswith(DEFAULT) and self._disk.names(former._folder):
                found = former._unused()
                if last_seen(found).seen_ms >= last_seen(files).seen_ms:
                    files = found or files
        for number, progress in files.items():
            self._write(number, progress)

    def _unused(self) -> dict[int, Progress]:
        """The content of all files, or {} if one of them is locked."""
        free = self._lock_free()
        found = {number: self._load(self._path(number)) for number in free} if free == self._numbers() else {}
        for number in free:
            self._disk.unlock(self._path(number) + ".lock")
        return found

    def _lock_new(self) -> int:
        """Lock a number beyond those of the existing files, and return it."""
        number = max(self._numbers()) + 1
        while not self._lock(number):
            number += 1
        return number

    def _take(self, free: list[int]) -> None:
        """Keep the first of the `free` files, which are all locked, and load the start offsets. Then unlock the other files.

        The files that were recently used get the same start offsets. Those that are unused for a day are deleted.
        """
        self._number = free[0]
        now = self._host.wall_ms()
        found = {number: self._load(self._path(number)).known_at(now) for number in free}
        self._table, gone = furthest_behind(found)
        recent = [progress for number, progress in found.items() if number not in gone]
        self._began = least(progress.began for progress in recent)
        self._trails = oldest_trails(self._table, recent)
        self._noted = least(progress.noted for progress in recent)
        self._began_ms = self._host.wall_ms()
        self._since_ms = last_seen(found).since_ms
        self._write(self._number, self._progress())
        for number in free[1:]:
            if number not in gone:
                same = attrs.evolve(found[number], table=self._table, began=self._began, trails=self._trails, noted=self._noted)
                self._write(number, same)
            elif gone[number]:
                self._disk.remove(self._path(number))
            self._disk.unlock(self._path(number) + ".lock")

    def _progress(self, *, complete: bool = False) -> Progress:
        """This member's current progress. `complete`: the member is closing cleanly."""
        now = self._host.wall_ms()
        since_ms = self._began_ms if complete or now - self._began_ms >= FULL_RUN_MS else self._since_ms
        return Progress(self._table, now, since_ms, dict.fromkeys(self._topics, self._began_ms) | self._began, self._trails, self._noted)

    def _load(self, path: str) -> Progress:
        """Read the file, or its backup if it is damaged. A failure to open it is raised, so that valid offsets are not overwritten."""
        for name in (path, path + ".bak"):
            try:
                if (text := read_file(self._disk, name)) is None:
                    continue
                found = fastjson.loads(text)
                table = {queue: int(offset) for queue, offset in found["offsetTable"].items() if isinstance(queue, MessageQueue)}
                began = {queue.topic: 0 for queue in table} | dict(found.get("beganMs", {}))
                trails = {name: str(text) for name, text in found.get("lastRead", {}).items()}
                noted = {name: int(ms) for name, ms in found.get("notedMs", {}).items()}
                return Progress(table, int(found.get("seenMs", 0)), int(found.get("sinceMs", 0)), began, trails, noted)
            except (Unreadable, RemoteProtocolError, ValueError, KeyError, TypeError, AttributeError) as error:
                logger.warning(
                    "the offset file %s cannot be read (%s), so this broadcasting consumer ignores it, and uses another offset file such "
                    "as the .bak copy; without one, it starts like a new consumer",
                    name,
                    error,
                )
        return Progress()

    def _write(self, number: int, progress: Progress) -> None:
        """Replace a file without syncing it. `_back_up` makes the durable copy."""
        with closing(Replacement(self._disk, self._path(number))) as fresh:
            fresh.write(progress.encode())
            fresh.finish_unsynced()

    async def _back_up(self) -> None:
        """Make the progress durable. After a power cut, a member without progress would start as new and miss messages."""
        path = self._path(self._number) + ".bak"
        async with self._backing_up:
            await replace_file(self._disk, path, self._progress().encode())

    async def read(self, queue: MessageQueue) -> int | None:
        return self._table.get(queue)

    def trail(self, queue: MessageQueue) -> Trail:
        return Trail(self._trails.get(name_of(queue), ""))

    def unproven_ms(self, queue: MessageQueue) -> int | None:
        """Return when an earlier run stored the queue's offset; the queue may have been re-created since.

        None after a commit in this run.
        """
        return None if queue in self._committed else self._noted.get(name_of(queue))

    async def begin(self, queue: MessageQueue, since_ms: int | None) -> int | None:
        return None  # the broker keeps no offsets for this member

    async def share_since(self, topic: str, ms: int) -> None:
        """No broker keeps a broadcasting member's start."""

    async def since_ms(self, topic: str) -> int | None:
        return self._began[topic] - CLOCKS_APART_MS if topic in self._began else None  # the broker's clock may differ from ours

    async def commit(
        self, offsets: Mapping[MessageQueue, int], *, confirmed: bool, trails: Mapping[MessageQueue, Trail] = NO_TRAILS
    ) -> set[MessageQueue]:
        """Write the offsets to the file and to its backup, and return their queues. A failure is logged, and gives an empty set."""
        self._table |= offsets
        self._committed.update(offsets)
        for queue in offsets:
            self._noted[name_of(queue)] = self._host.wall_ms()
            self._trails[name_of(queue)] = trails[queue].text() if queue in trails else ""
            self._began.setdefault(queue.topic, self._began_ms)
        path = self._path(self._number)
        try:
            self._write(self._number, self._progress())
            await self._back_up()
        except (ConfigError, LogError) as error:
            logger.warning("the offset file %s was not written, so messages may be delivered again after a restart: %s", path, error)
            return set()
        return set(offsets)
