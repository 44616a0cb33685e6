"""`ForcedTails`: the tail files with messages that a forced switch has lost.

    trmq/tail-<from>-<to>-lost-<messages>.log       its messages count as lost
    trmq/tail-<from>-<to>-resent.log                the master has acknowledged all its messages
    trmq/tail-<from>-<to>-given-up.log              an operator does not want them

The name is the whole state. The file gets it in one rename before the log is truncated, so no crash leaves a tail unmarked.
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
"""`lost_label` forgets the earlier records after this many. A message with records on both sides then counts twice."""


async def lost_label(log: CommitLog, at: int) -> str:
    """Count the messages from log offset `at` on, and return the label `-lost-<messages>` for their tail file.

    Raises `Unreadable`, `OffsetOutOfRange`.
    """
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
    # The rest of the tail cannot be decoded. It counts as one message, so that the tail does not look empty.
    except CorruptRecord:
        more += 1
    return f"-lost-{lost.count + more}"


class ForcedTails:
    """The tail files of this store whose messages count as lost, by file name."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.tails: dict[str, ForcedTail] = {}

    def load(self) -> None:
        for name in self._disk.names("trmq"):
            self.note(name)

    def note(self, path: str) -> None:
        """Add an existing file to `tails`, if its name is that of a forced tail."""
        if found := NAME.fullmatch(path.removeprefix("trmq/")):
            self.tails[found[0]] = ForcedTail(found[0], int(found[1]), int(found[2]), int(found[3]))

    @property
    def lost_messages(self) -> int:
        """The number of lost messages in all tails.

        A crash inside a truncation can leave the first part of a tail in the log. That part is saved again, so of the tails with the same
        start only the largest counts.
        """
        most = {tail.start: tail.messages for tail in sorted(self.tails.values(), key=lambda tail: tail.messages)}
        return sum(most.values())

    async def read(self, name: str, position: int) -> bytes:
        """Read up to `PIECE_BYTES` of a tail file from `position` on. Raises `RemoteProtocolError`."""
        with closing(self._disk.open_read(self._path(name))) as file:
            size = min(PIECE_BYTES, file.size - position)
            if position < 0 or size <= 0:
                raise RemoteProtocolError(
                    f"the tail file {name} has no byte {position}: it has {file.size} bytes", ResponseCode.INVALID_PARAMETER
                )
            return await loaded(self._disk, lambda: bytes(file.read_at(position, size)))

    async def settle(self, name: str, *, given_up: bool) -> None:
        """Rename a tail file as resent or given up, so that it counts no more. Raises `RemoteProtocolError`, `DiskFull`, `DiskFailed`."""
        await self._disk.ready()
        path = self._path(name)
        tail = self.tails[name]
        paths = (tail_path(tail.start, tail.end, number, "-given-up" if given_up else "-resent") for number in count(1))
        self._disk.rename(path, next(one for one in paths if not self._disk.exists(one)))
        del self.tails[name]
        await self._disk.sync_directory("trmq")

    def _path(self, name: str) -> str:
        """The path of a known tail file. Raises `RemoteProtocolError` if there is no such file."""
        if name not in self.tails or not self._disk.exists(f"trmq/{name}"):
            self.tails.pop(name, None)  # an operator has removed the file
            raise RemoteProtocolError(
                f"this broker has no tail file {name[:80]!r} now (a file with messages that a forced switch removed from the log): repeat "
                "the command",
                ResponseCode.INVALID_PARAMETER,
            )
        return f"trmq/{name}"
