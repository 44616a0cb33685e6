"""Waits for data on many connections, and wakes only a few of them in each round of the event loop.

Trio wakes all readable connections in the same round. If 8,000 clients send or disconnect at once, that round takes a second and delays
every producer. So only a few busy connections wait in Trio directly. The others wait in a second `epoll`, and one task wakes some of
them in each round.

Connections that rest (`host.rest_switch`) wait in a third `epoll`, whose task gathers their events before it wakes them.
"""

from __future__ import annotations

import select
from functools import partial

import trio

from .epoll import IN, ONE_SHOT, Epoll, new_epoll

BUSY_MAX = 32
"""This many busy connections wait in Trio directly. The second `epoll` adds some microseconds to a message."""
BUSY_S = 0.1
"""A peer is busy if its messages arrive at shorter intervals."""
SMALL = 16
"""While fewer connections wait, peers that send large amounts also count as busy. They are too few to displace others."""
WOKEN_MAX = 32
"""Connections that the second `epoll` wakes in one round."""
REST_S = 0.25
"""The input of a resting connection is noticed at most this much later."""
_current: trio.lowlevel.RunVar[FairPoller] = trio.lowlevel.RunVar("trmq.poller")


class FairPoller:
    """The connections that wait for data in one event loop."""

    def __init__(self) -> None:
        self._busy: dict[int, float] = {}
        """The descriptors that wait in Trio directly, each with its start time. The oldest is first."""
        self._evicted: set[int] = set()
        """The descriptors whose wait `_make_room` has ended. Trio reports them as closed, but they are open."""
        self._sending: set[int] = set()
        """The descriptors for which a task waits in `writable`."""
        self._others = Waiters(0.0)
        self._resting = Waiters(REST_S)
        self.allows_priority = False
        """See `allow_priority`."""

    @property
    def is_small(self) -> bool:
        """Whether fewer than `SMALL` connections wait."""
        return len(self._busy) + len(self._others) + len(self._resting) < SMALL

    async def readable(self, fd: int, busy_at: float = 0.0) -> None:
        """Like `trio.lowlevel.wait_readable`, but may return early. `busy_at` is `time.monotonic()` for a busy peer, otherwise 0."""
        if (busy_at and (len(self._busy) < BUSY_MAX or self._make_room(busy_at))) or not hasattr(select, "epoll"):
            self._busy[fd] = busy_at
            try:
                await trio.lowlevel.wait_readable(fd)
            except trio.ClosedResourceError:
                # An evicted socket is not closed. Its reader returns early, finds no data, and waits again.
                if fd not in self._evicted:
                    raise
            finally:
                self._busy.pop(fd, None)
                self._evicted.discard(fd)
            return
        await self._others.wait(fd)

    async def readable_at_rest(self, fd: int) -> None:
        """Like `readable`, but up to `REST_S` later."""
        await (self._resting.wait(fd) if hasattr(select, "epoll") else self.readable(fd))

    def end_rest(self, fd: int) -> None:
        """Let `readable_at_rest` return now."""
        self._resting.wake(fd)

    async def writable(self, fd: int) -> None:
        """Like `trio.lowlevel.wait_writable`."""
        self._sending.add(fd)
        try:
            await trio.lowlevel.wait_writable(fd)
        finally:
            self._sending.discard(fd)

    def _make_room(self, now: float) -> bool:
        """Evict the oldest busy connection if it has become idle, so that it goes to the second `epoll`. Returns whether a place is free.

        It skips connections with a waiting sender: Trio would wake the sender too, and report a closed connection to it.
        """
        fd, since = next(((fd, since) for fd, since in self._busy.items() if fd not in self._sending), (-1, now))
        if now - since < BUSY_S:
            return False
        del self._busy[fd]
        self._evicted.add(fd)
        trio.lowlevel.notify_closing(fd)
        return True

    def closing(self, fd: int) -> None:
        """Call this before closing `fd`. It wakes the task that waits for it."""
        self._others.wake(fd)
        self._resting.wake(fd)


class Waiters:
    """The tasks that wait in one `epoll`. After its first event, further ones are gathered for `gather_s`."""

    def __init__(self, gather_s: float) -> None:
        self._gather_s = gather_s
        self._tasks: dict[int, trio.lowlevel.Task] = {}
        self._epoll: Epoll | None = None

    def __len__(self) -> int:
        return len(self._tasks)

    async def wait(self, fd: int) -> None:
        """Wait until `fd` is readable, or until `wake`. It may return early, after an event that an earlier wait has asked for."""
        if fd in self._tasks:
            raise trio.BusyResourceError("another task is already reading from this stream")
        self._watch(fd)
        self._tasks[fd] = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(partial(self._abort, fd))

    def _abort(self, fd: int, _: object) -> trio.lowlevel.Abort:
        del self._tasks[fd]
        return trio.lowlevel.Abort.SUCCEEDED

    def wake(self, fd: int) -> None:
        if (task := self._tasks.pop(fd, None)) is not None:
            trio.lowlevel.reschedule(task)

    def _watch(self, fd: int) -> None:
        """Ask `epoll` to report the next event of `fd`, once."""
        if self._epoll is None:
            self._epoll = new_epoll()
            trio.lowlevel.spawn_system_task(self._run, self._epoll)
        once = IN | ONE_SHOT
        try:
            self._epoll.modify(fd, once)
        except FileNotFoundError:  # not registered yet; closing a descriptor unregisters it
            self._epoll.register(fd, once)

    async def _run(self, epoll: Epoll) -> None:
        """Wake the tasks whose descriptors are readable, at most `WOKEN_MAX` in each round of the event loop."""
        with epoll:
            has_more = False
            while True:
                await trio.lowlevel.wait_readable(epoll.fileno())
                if self._gather_s and not has_more:
                    await trio.sleep(self._gather_s)
                events = epoll.poll(0, WOKEN_MAX)
                has_more = len(events) == WOKEN_MAX
                for fd, _ in events:
                    self.wake(fd)


def current_poller() -> FairPoller:
    """The poller of the current event loop."""
    try:
        return _current.get()
    except LookupError:
        found = FairPoller()
        _current.set(found)
        return found


def allow_priority() -> None:
    """Let `host.priority_switch` take effect in this event loop.

    A stream with priority considers only its own server. So no other server may carry messages in this event loop.
    """
    current_poller().allows_priority = hasattr(select, "poll")
