"""`Windows`: limits the sends in flight to each broker. The other sends wait in line.

A program may start a hundred thousand sends at once. Without a limit, most of them would time out behind the others. So a send waits here
first, in order, and its timeout starts with its turn. The tasks of sends that get their turns together may go on in any order.

Each broker has its own `Window`. A send that may go to several brokers waits for all of them at once, so a silent broker does not block it.
"""

from __future__ import annotations

from collections import OrderedDict

import trio

SENDS_MAX = 1024
"""The most sends in flight to one broker."""
BYTES_MAX = 8 << 20
"""A send may begin while fewer bytes than this are in flight. So even a large send gets its turn."""


class _Waiter:
    """A waiting send. `window` is the window that admitted it."""

    __slots__ = ("size", "turn", "window")

    def __init__(self, size: int) -> None:
        self.size = size
        self.turn = trio.Event()
        self.window: Window | None = None


class _Line:
    """The waiting sends that may go to the same brokers. The line is listed at each of their windows until it is empty."""

    __slots__ = ("names", "waiters", "windows")

    def __init__(self, names: tuple[str, ...], windows: list[Window]) -> None:
        self.names = names
        self.waiters: OrderedDict[_Waiter, None] = OrderedDict()  # removing the first entry of a plain dict repeatedly is slow
        self.windows = windows


class Window:
    """The sends in flight to one broker. Every send that enters must call `leave` with the same size."""

    __slots__ = ("_all", "bytes", "lines", "name", "sends")

    def __init__(self, name: str, windows: Windows) -> None:
        self.name = name
        self.sends = 0
        self.bytes = 0
        self.lines: OrderedDict[_Line, None] = OrderedDict()
        self._all = windows

    def enter_now(self, size: int) -> bool:
        """Admit a send of `size` bytes, if there is room and no other send waits."""
        if self.lines or self.sends >= SENDS_MAX or self.bytes >= BYTES_MAX:
            return False
        self.sends += 1
        self.bytes += size
        return True

    @property
    def full(self) -> bool:
        """Whether `enter_now` would fail."""
        return bool(self.lines) or self.sends >= SENDS_MAX or self.bytes >= BYTES_MAX

    def leave(self, size: int) -> None:
        """A send has ended. Admit waiting sends at once, so that a new send cannot overtake them. The lines take turns."""
        self.sends -= 1
        self.bytes -= size
        while self.lines and self.sends < SENDS_MAX and self.bytes < BYTES_MAX:
            line = next(iter(self.lines))
            self.lines.move_to_end(line)
            waiter, _ = line.waiters.popitem(last=False)
            self._all.left_line(line)
            self.sends += 1
            self.bytes += waiter.size
            waiter.window = self
            waiter.turn.set()


class Windows(dict[str, Window]):
    """The windows by broker name, made on first use. All producers of a client share them. `waiting` counts the sends in line."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting = 0
        self._lines: dict[tuple[str, ...], _Line] = {}

    def __missing__(self, name: str) -> Window:
        window = self[name] = Window(name, self)
        return window

    async def enter(self, names: tuple[str, ...], size: int) -> Window:
        """Enter the first of these windows that has room, or wait in line for one. A cancelled send has entered no window.

        A send must never wait at a window with room: only `leave` admits a waiting send, and an idle window gets no `leave`.
        """
        for name in names:
            if self[name].enter_now(size):
                return self[name]
        line = self._lines.get(names)
        if line is None:
            line = self._lines[names] = _Line(names, [self[name] for name in names])
            for window in line.windows:
                window.lines[line] = None
        waiter = _Waiter(size)
        line.waiters[waiter] = None
        self.waiting += 1
        try:
            await waiter.turn.wait()
        except trio.Cancelled:
            # A window has admitted the send just before the cancellation. Without `leave`, its place would be lost for ever.
            if waiter.window is not None:
                waiter.window.leave(size)
            else:
                del line.waiters[waiter]
                self.left_line(line)
            raise
        assert waiter.window is not None
        return waiter.window

    def left_line(self, line: _Line) -> None:
        """A send has left this line. Remove the line if it is empty."""
        self.waiting -= 1
        if not line.waiters:
            del self._lines[line.names]
            for window in line.windows:
                del window.lines[line]
