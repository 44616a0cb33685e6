"""Times a server's requests by their codes, for metrics. A server without metrics has no meter, and pays nothing.

Requests that the server holds or forwards are not timed.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from types import GeneratorType

from trmq.host import WouldBlock
from trmq.remoting.connection import Connection
from trmq.remoting.service import Answer, Deferred, Job, Service, error_code, followed
from trmq.wire.codes import FLAG_ONEWAY, RequestCode
from trmq.wire.command import Command, LocalCommand

BOUNDS_MS = (1, 3, 5, 7, 10, 100, 1000, 2000, 3000, 5000)
QUICK_MS = float(BOUNDS_MS[0])
NO_CODE = -1
"""The response code of a one-way request, and the request code of all unknown requests."""
_KNOWN = frozenset(map(int, RequestCode))
_JSON_CODE = re.compile(rb'"code":(-?\d+)')


class Histogram:
    """Counts values in buckets, and sums them.

    `counts[n]` has the values up to `bounds[n]` and above the bound before. The last count has those above all bounds.
    """

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def add(self, value: float, count: int = 1) -> None:
        self.counts[bisect_left(self.bounds, value)] += count
        self.sum += value * count

    def absorb(self, finer: Histogram, scale: float = 1) -> Histogram:
        """Add the counts of `finer` to this histogram, and return it. The bounds of `finer`, times `scale`, must include these bounds.

        The metrics use this to publish a histogram with other buckets. `scale` converts the unit: it is 1000 from ms to microseconds.
        """
        for bound, count in zip((*finer.bounds, float("inf")), finer.counts, strict=True):
            self.counts[bisect_left(self.bounds, bound * scale)] += count
        self.sum += finer.sum * scale
        return self


class RequestMeter(dict[tuple[int, int], Histogram]):
    """The times of requests in ms, by (request code, response code). A missing histogram is created at its first use.

    `now` is a clock in seconds.
    """

    __slots__ = ("now", "successes")

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.successes: dict[int, Histogram] = {}
        """The histograms with response code 0, by request code. Requests that are answered at once add to them directly, without
        building a pair of codes."""

    def __missing__(self, codes: tuple[int, int]) -> Histogram:
        # Unknown codes share their histograms, or a client could create any number of them. Such a code never becomes a key, so each of
        # its requests comes here, and must find the shared histogram.
        request = codes[0] if codes[0] in _KNOWN else NO_CODE
        response = codes[1]
        times = self.setdefault((request, response), Histogram(BOUNDS_MS))
        if not response:
            self.successes[request] = times
        return times


def metered(service: Service, meter: RequestMeter | None) -> Service:
    """Wrap `service`, so that its requests are timed in `meter`, if there is one. The service itself must time its deferred answers."""
    return service if meter is None else _Metered(service, meter)


class _Metered:
    """A `Service` that times the handlers of another one."""

    def __init__(self, service: Service, meter: RequestMeter) -> None:
        self._handle = service.handle
        self._meter = meter
        self._now = meter.now
        self.finish = service.finish
        self.disk_failed = service.disk_failed
        self.opened = service.opened
        self.closed = service.closed

    def handle(self, conn: Connection, command: Command) -> Answer:
        began = self._now()
        try:
            answer = self._handle(conn, command)
        except Exception as error:
            self._failed(command, began, error)
            raise
        if isinstance(answer, Deferred):
            return answer
        if (
            type(answer) is bytes and (answer[8:18] == b'{"code":0,' or answer[8:10] == b"\0\0") and not command.flag
        ):  # the fast path: the answer's code is 0, in either header form
            ms = (self._now() - began) * 1000
            times = self._meter.successes.get(command.code)
            if times is not None and ms <= QUICK_MS:
                times.counts[0] += 1
                times.sum += ms
                return answer
        return self._follow(command, began, answer)

    def _follow(self, command: Command, began: float, answer: Answer) -> Answer:
        """Record the request's time, now or when its steps or its job have ended. Returns the answer to use instead of `answer`."""
        if answer is None or type(answer) is bytes:
            if type(command) is LocalCommand and answer == b"":  # see `succeed`
                self._meter[command.code, 0].add((self._now() - began) * 1000)
            elif command.flag & FLAG_ONEWAY or answer == b"":  # an empty frame is a silent refusal
                self._meter[command.code, NO_CODE].add((self._now() - began) * 1000)
            elif answer:
                self._meter[command.code, code_of(answer)].add((self._now() - began) * 1000)
        elif type(answer) in (GeneratorType, Job):
            return followed(answer, partial(self._follow, command, began), partial(self._failed, command, began))
        return answer

    def _failed(self, command: Command, began: float, error: BaseException) -> None:
        if isinstance(error, Exception) and not isinstance(error, WouldBlock):  # the reader repeats a request that would block
            self._meter[command.code, error_code(error)].add((self._now() - began) * 1000)


def code_of(frame: bytes) -> int:
    """Return the code in a frame's header, without decoding the rest."""
    found = None if frame[4] else _JSON_CODE.search(frame, 8)
    return int(found[1]) if found else int.from_bytes(frame[8:10])
