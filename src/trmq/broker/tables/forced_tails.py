"""`ForcedTails`: the tail files with messages that a forced switch has lost.

    trmq/tail-<from>-<to>-lost-<messages>.log       it counts
    trmq/tail-<from>-<to>-resent.log                the master has acknowledged all its messages
    trmq/tail-<from>-<to>-given-up.log              an operator does not want them

The name is the whole state. The file gets it in one rename before the log is truncated, so no crash parts a tail from its mark.
"""

from __future__ import annotations

import re
from contextlib import closing
from itertools import count

from trmq.errors import CorruptRecord, RemoteProtocolError, Unreadable
from trmq.host import Disk
from trmq.log.base.cold_reads import loaded
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.truncate import next_piece, tail_path
from trmq.runtime.signals import paced
from trmq.wire.codes import ResponseCode
from trmq.wire.lost_messages import LostMessages
from trmq.wire.tails import PIECE_BYTES, ForcedTail, TailReader

NAME = re.compile(r"tail-(\d+)-(\d+)-lost-(\d+)(?:-\d+)?\.log")
REMEMBERED_MAX = 50_000
"""A count forgets the earlier records after this many. A message with records on both sides then counts twice."""


async def lost_label(log: CommitLog, at: int) -> str:
    """The label for the file of the tail from `at` on. Raises `Unreadable`, `OffsetOutOfRange`."""
    reader = TailReader()
    lost = LostMessages()
    more = 0
    try:
        while at < log.max_phy:
            piece = await next_piece(log.disk, log, at, log.max_phy)
            at += len(piece)
            async for _, message in paced(reader.feed(piece)):
                if lost.taken == REMEMBERED_MAX:
                    more = more + lost.count
                    lost = LostMessages()
                lost.take(message)
        reader.finish()
    except Unreadable:
        raise
    except CorruptRecord:  # the rest is unknown, and must not pass for nothing
        more += 1
    return f"-lost-{lost.count + more}"


class ForcedTails:
    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.tails: dict[str, ForcedTail] = {}

    def load(self) -> None:
        for name in self._disk.names("trmq"):
            self.note(name)

    def note(self, path: str) -> None:
        """This file exists. Any but a forced tail is ignored."""
        if found := NAME.fullmatch(path.removeprefix("trmq/")):
            self.tails[found[0]] = ForcedTail(found[0], int(found[1]), int(found[2]), int(found[3]))

    @property
    def lost_messages(self) -> int:
        """A crash inside a truncation can leave the first part of a tail in the log. It is saved again, and counts once."""
        most = {tail.start: tail.messages for tail in sorted(self.tails.values(), key=lambda tail: tail.messages)}
        return sum(most.values())

    async def read(self, name: str, position: int) -> bytes:
        """Raises `RemoteProtocolError`."""
        with closing(self._disk.open_read(self._path(name))) as file:
            size = min(PIECE_BYTES, file.size - position)
            if position < 0 or size <= 0:
                raise RemoteProtocolError(f"{name} has no byte {position}: it has {file.size} bytes", ResponseCode.INVALID_PARAMETER)
            return await loaded(self._disk, lambda: bytes(file.read_at(position, size)))

    async def settle(self, name: str, *, given_up: bool) -> None:
        """Raises `RemoteProtocolError`, `DiskFull`, `DiskFailed`."""
        await self._disk.ready()
        path = self._path(name)
        tail = self.tails[name]
        paths = (tail_path(tail.start, tail.end, number, "-given-up" if given_up else "-resent") for number in count(1))
        self._disk.rename(path, next(one for one in paths if not self._disk.exists(one)))
        del self.tails[name]
        await self._disk.sync_directory("trmq")

    def _path(self, name: str) -> str:
        if name not in self.tails or not self._disk.exists(f"trmq/{name}"):
            self.tails.pop(name, None)  # an operator has removed the file
            raise RemoteProtocolError(f"this broker has no tail {name[:80]!r} now: repeat the command", ResponseCode.INVALID_PARAMETER)
        return f"trmq/{name}"
