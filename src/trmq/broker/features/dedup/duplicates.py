"""The broker's window over UNIQ_KEY: for each topic and key, the log offset of the latest message.

The window only names candidates. `StoredSends` reads the record and compares it with the request. So a wrong entry can cost
a duplicate, but not a message.

A master adds each message that it appends. A slave reads the keys from its log, a moment after it has copied them. Between two rounds the
window is fitted to the log: it loses the entries of a truncated tail, and a new master reads the keys that it lacks. No file keeps it.

Source: ref:design#D6. Upholds P-ONCE-1, P-ONCE-2.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from trmq.common.key_window import KeyWindow
from trmq.config import BrokerConfig
from trmq.log import StoreService
from trmq.runtime.progress_log import ProgressLog

from .recent_keys import read_keys

GATHER_S = 0.1
"""New records are handled together after this time. A promoted slave has about this much of the log left to read."""
SHORT_LOG_BYTES = 4 << 20
"""The keys of such a log are read in less time than an election takes."""
STAMPS = 100
"""A master's task only notes the time of the new entries. It does so at most this many times in the window's duration."""


class Duplicates:
    """Keeps the window in line with the log, in either role.

    There is one per open store. Each round calls `begin` before clients can connect, and then runs `run`.
    """

    def __init__(self, config: BrokerConfig, service: StoreService) -> None:
        self.window = KeyWindow(config.duplicate_window_keys, config.duplicate_window_ms / 1000)
        self.answered = 0
        """The number of sends that got the answer of their first copy."""
        self.pieces_read = 0
        self.is_filling = False
        """This voter has started or was truncated, and still reads its window. A promotion would wait for that."""
        self._is_voter = config.enable_dleger_commit_log
        self._service = service
        self._read_to = 0
        self._started = False
        self._appends = False
        """The broker is the master, and adds its messages itself."""

    async def begin(self, *, master: bool) -> None:
        """Fit the window to the log. A start reads the whole window first, so that no promotion has to wait for that.

        A voter with a long log leaves that to `run`, because its group may need its vote and its copy now."""
        end = self._service.store.max_phy
        was_full = len(self.window) == self.window.size
        while self.window.take_back(end):
            await trio.lowlevel.checkpoint()
        self._read_to = end if self._appends else min(self._read_to, end)
        lacks_older_keys = was_full and len(self.window) < self.window.size  # a truncated tail's keys have pushed them out
        if lacks_older_keys:
            self.window.clear()
            self._read_to = 0
        if self._is_voter and (lacks_older_keys or not self._started):
            self.is_filling = end - self._service.store.min_phy > SHORT_LOG_BYTES
        if master or not (self._started or self.is_filling):
            await self._read()
        self._appends = master
        self._started = True

    def misplaced(self, hashed: int, expected: int, phy: int | None) -> None:
        """Correct the entry of a send whose record is not at the log offset `expected`.

        A send has added its entry before the append. But its record went to `phy` in the next segment, or was refused (None).
        """
        self.window.take_back(expected)
        if phy is not None:
            self.window.add(hashed, phy)

    def refused(self) -> None:
        """Remove the entries of the appended records, for which the disk had no room."""
        while self.window.take_back(self._service.store.max_phy):
            pass  # the records of one commit

    def report(self) -> dict[str, str]:
        """The keys that the window adds to GET_BROKER_RUNTIME_INFO."""
        self.window.expire(trio.current_time())
        return {"duplicateWindowUsed": str(len(self.window)), "duplicatesAnswered": str(self.answered)}

    async def run(self) -> None:
        """Follow the log: note the time of new entries, and on a slave first read the keys of the new records. Never returns."""
        written = self._service.written
        while True:
            seen = written.value
            if not self._appends:
                await self._read()
            self.window.stamp(trio.current_time())
            await written.reach(seen + 1)
            await trio.sleep(max(GATHER_S, self.window.seconds / STAMPS) if self._appends else GATHER_S)

    async def _read(self) -> None:
        """Add the keys of the records from `_read_to` to the log's end."""
        store = self._service.store
        while self.window.take_back(self._read_to):  # the end of a round may have interrupted the last call
            await trio.lowlevel.checkpoint()
        end = store.max_phy
        progress = ProgressLog(trio.current_time)

        def on_piece(phy: int) -> None:
            self.pieces_read += 1
            progress.tell(
                "loading the ids of recent messages, to detect repeated sends: the last %d MiB of the commit log are read",
                (end - phy) >> 20,
            )

        await read_keys(store, self.window, self._read_to, end, on_piece)
        self._read_to = end
        self.is_filling = False


async def window_tasks(duplicates: Duplicates | None, *, master: bool) -> list[Callable[[], Awaitable[None]]]:
    """Begin a round. Returns the tasks that it must run for the window, if the broker has one."""
    if duplicates is None:
        return []
    await duplicates.begin(master=master)
    return [duplicates.run]
