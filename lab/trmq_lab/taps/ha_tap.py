"""Turns the traffic of replication connections into history events.

The tap has its own decoder: 8-byte offset reports go to the master, frames of log bytes go to the slave.
"""

from __future__ import annotations

from typing import Protocol

import attrs
import trio

from trmq_lab.taps import group_tap
from trmq_specs.history import AckReceived, AckSent, LogEndSeen, LogSent, SlaveConnected, SlaveDisconnected

BARE_LIMIT = 32 * 1024
OWN_LIMIT = 1 << 20


class Watched(group_tap.Watched, Protocol):
    """The part of the cluster that this tap uses."""

    def slaves_of(self, group: str) -> list[str]: ...
    def master_of(self, group: str) -> str: ...


@attrs.define(eq=False)
class HaSession:
    """One HA connection."""

    number: int
    master: str
    slave: str
    said: bytearray = attrs.Factory(bytearray)
    reported: bytearray = attrs.Factory(bytearray)
    head: bytearray = attrs.Factory(bytearray)
    body_left: int = 0
    announced: bool = False
    attached: bool = False
    ended: bool = False


class HaTap:
    """`NetworkTap` passes it the bytes of the HA port."""

    def __init__(self, cluster: Watched) -> None:
        self.cluster = cluster
        self._seen: dict[str, tuple[int, int]] = {}

    def slave_sent(self, session: HaSession, data: bytes) -> None:
        for word in words(session.said, data):
            self._attach(session, word < 0)
            if word >= 0:
                log = self.cluster.log_of(session.slave)
                if log is not None:
                    self.holdings(self.cluster.group_of(session.slave))
                    self.cluster.note(AckSent(session.number, word, log.end, log.durable, trio.current_time()))

    def _attach(self, session: HaSession, announced: bool) -> None:
        if not session.attached:
            session.attached = True
            session.announced = announced
            limit = OWN_LIMIT if announced else BARE_LIMIT
            self.cluster.note(SlaveConnected(session.number, session.master, session.slave, limit, trio.current_time()))

    def master_read(self, session: HaSession, data: bytes) -> None:
        for word in words(session.reported, data):
            log = self.cluster.log_of(session.master)
            if word >= 0:
                self.cluster.note(AckReceived(session.number, word, 0 if log is None else log.end, trio.current_time()))

    def master_sent(self, session: HaSession, data: bytes) -> None:
        at = 0
        while at < len(data):
            if session.body_left:
                step = min(session.body_left, len(data) - at)
                session.body_left -= step
                at += step
                continue
            step = min(12 - len(session.head), len(data) - at)
            session.head += data[at : at + step]
            at += step
            if len(session.head) == 12:
                offset = int.from_bytes(session.head[:8], "big")
                size = int.from_bytes(session.head[8:], "big")
                session.head.clear()
                session.body_left = size
                log = self.cluster.log_of(session.master)
                start, end = (0, 0) if log is None else (log.start, log.end)
                self.cluster.note(LogSent(session.number, offset, size, start, end, trio.current_time()))

    def closed(self, session: HaSession, by: str) -> None:
        if session.attached and not session.ended:
            session.ended = True
            self.cluster.note(SlaveDisconnected(session.number, by, trio.current_time()))

    def master_began(self) -> None:
        """The clauses now forget what each broker held of the former master's log. So it is recorded again, even if it is the same."""
        self._seen.clear()

    def holdings(self, group: str) -> None:
        """Record how much of the master's log each broker of the group holds, if that has changed."""
        for node in (*self.cluster.slaves_of(group), self.cluster.master_of(group)):
            log = self.cluster.log_of(node)
            master = self.cluster.log_of(self.cluster.master_of(group))
            if log is None or master is None:
                continue
            end = log.common(master)
            now = (end, min(end, log.durable))
            if self._seen.get(node) != now:
                self._seen[node] = now
                self.cluster.note(LogEndSeen(node, *now, trio.current_time()))


def words(rest: bytearray, data: bytes) -> list[int]:
    rest += data
    whole = len(rest) // 8 * 8
    found = [int.from_bytes(rest[at : at + 8], "big", signed=True) for at in range(0, whole, 8)]
    del rest[:whole]
    return found
