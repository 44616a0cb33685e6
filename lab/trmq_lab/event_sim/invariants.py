"""Rules that no clause can judge, because the history has no event for them. The simulator checks them during the run."""

from __future__ import annotations

from enum import Enum


class Invariant(Enum):
    FIRST_REPORT = "a slave's first report is the end of its log"
    OWN_TAIL = "only a former master that has followed no other master truncates a diverged tail"
    CONNECT_TIME = "a connect that times out leaves time for the remaining tries"
    MASTER_WRITES = "a broker that becomes the master has dispatched its log, has no follower, and accepts appends"
    SETTLED = "an idle broker has flushed, dispatched and indexed its whole log"
    QUEUES = "the queues of an idle broker return exactly the records of its log"

    def check(self, node: str, *, holds: bool) -> None:
        if not holds:
            raise AssertionError(f"{node} breaks the invariant: {self.value}")
