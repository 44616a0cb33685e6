"""`Sigterm`: passes SIGTERM to a client, in whichever thread and event loop that runs.

Only the main thread can set a handler, and a synchronous client closes in another one. So a handler may outlive its client. It then acts as
if it were not there, and it does the same in a forked child.
"""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from types import FrameType
from typing import Protocol, TypeVar

import trio

from trmq.errors import ConfigError


class Stoppable(Protocol):
    def stop(self) -> None: ...


Handler = Callable[[int, FrameType | None], object] | int | None
S = TypeVar("S", bound=Stoppable)


class Sigterm:
    """A handler of SIGTERM that stops one client. Making one installs it. An earlier handler, such as a web server's, is still called."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._tell: Callable[[], None] | None = None
        """Asks the client to stop, from any thread. None unless the client is open."""
        self._ended: bool = False
        try:
            earlier: Handler = signal.signal(signal.SIGTERM, self)
        except ValueError:
            raise ConfigError("stop_on_sigterm works only in the main thread: connect there, or call mq.stop() yourself") from None
        self._earlier: Handler = earlier
        # Skip the handlers of closed clients. Otherwise the chain would grow with each client that closes in another thread.
        while isinstance(self._earlier, Sigterm) and self._earlier._ended:
            self._earlier = self._earlier._earlier

    @asynccontextmanager
    async def around(self, opening: AbstractAsyncContextManager[S]) -> AsyncIterator[S]:
        """Enter `opening`. Until it has closed, each SIGTERM calls the `stop` of its value in the current Trio run."""
        try:
            async with opening as client:
                self._tell = partial(trio.lowlevel.current_trio_token().run_sync_soon, client.stop, idempotent=True)
                yield client
        finally:
            self._tell = None
            self._ended = True
            earlier = self._earlier
            if signal.getsignal(signal.SIGTERM) is self and earlier is not None:
                with suppress(ValueError):  # only the main thread can set a handler
                    signal.signal(signal.SIGTERM, earlier)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        # If nobody handles the signal, the process must end as it would without this handler.
        if not self._pass_on(number, frame):
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    def _pass_on(self, number: int, frame: FrameType | None) -> bool:
        """Tell the client and the earlier handlers. Returns whether any of them has taken the signal, or it was ignored before."""
        tell = self._tell if os.getpid() == self._pid else None
        earlier = self._earlier
        if tell is not None:
            with suppress(trio.RunFinishedError):
                tell()
        if isinstance(earlier, Sigterm):
            return earlier._pass_on(number, frame) or tell is not None
        if callable(earlier):
            earlier(number, frame)
        return tell is not None or callable(earlier) or earlier == signal.SIG_IGN
