"""A slave's connection to an elected master, without Trio, and the rule for truncating a log by its epochs.

The slave acknowledges nothing after it has learned of a later election: its vote there counted on the log as it was. It dispatches only
committed records, so its consumers read nothing that a failover can remove.

Source: ref:ha#4.2, #4.4; `AutoSwitchHAClient`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from trmq.config import BrokerConfig
from trmq.host import Buffer
from trmq.log.commitlog.commit_log import CommitLog

from .epoch_transfer import REPORT_PREFIX, EpochSlaveEnd
from .epochs import EpochList, consistent_point
from .slave_session import MasterAddress, SlaveSession

ENDS_MAX = 10_000
"""The most uncommitted appends that a slave remembers. Without the older ones, dispatch only comes later."""


def common_end(mine: EpochList, my_end: int, theirs: EpochList, their_end: int) -> int | None:
    """The offset at which a slave must end its log to follow a master. None if its log has no epochs: then records must be compared.

    A log from before automatic failover begins without an epoch. If the master knows none of the slave's epochs, only that part can remain.
    """
    if not mine.at(my_end - 1).number:
        return None
    point = consistent_point(mine, my_end, theirs, their_end)
    return mine.entries[0].start if point is None else point


class EpochSession(SlaveSession):
    """A `SlaveSession` that also tracks how far the log is committed. It begins after the handshake.

    `is_current` says whether `master` is still the newest master that this broker knows of.
    """

    def __init__(
        self,
        config: BrokerConfig,
        log: CommitLog,
        master: MasterAddress,
        end: int | None,
        clock: Callable[[], float],
        is_current: Callable[[], bool],
    ) -> None:
        super().__init__(config, log, master, end, clock)
        self._end: EpochSlaveEnd = EpochSlaveEnd(end, log.segment_size, master.epoch)
        self._is_current = is_current
        self._ends: deque[int] = deque([end or 0], maxlen=ENDS_MAX)
        """The end offsets of the appends that are not known to be committed yet, the oldest first."""
        self.committed = 0
        """The received log is committed up to here. Unlike the master's confirm offset, this is always the end of a record."""

    @property
    def master_committed(self) -> int:
        """The highest confirm offset that the master has sent. It may be beyond this slave's log."""
        return self._end.confirm

    def hello(self, flushed: int, marked: int) -> bytes:
        """The first bytes to send, which are an ordinary report. The token has gone with the handshake."""
        return self.report(flushed, marked)

    def receive(self, data: Buffer) -> tuple[int, memoryview] | None:
        """Like `SlaveSession.receive`. It also moves `committed` to the end of the last append that the master has confirmed."""
        found = super().receive(data)
        ends = self._ends
        if found is not None:
            ends.append(found[0] + len(found[1]))
        while ends and ends[0] <= self._end.confirm:
            self.committed = ends.popleft()
        return found

    def report(self, flushed: int, marked: int) -> bytes:
        """Like `SlaveSession.report`, in this protocol's form. The result is empty once this broker knows of a later election."""
        report = super().report(flushed, marked)
        return REPORT_PREFIX + report if report and self._is_current() else b""
