"""The HTTP port: `/metrics`, and the probes `/healthz`, `/readyz` and `/master`. Each connection gets one answer.

The metrics have the names of topics and groups, so they may need a token. The probes never do.
"""

from __future__ import annotations

import hmac
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from http import HTTPStatus

import h11
import trio

from trmq.host import Address, Host
from trmq.runtime.pacing import step_clock

from .collector import Collector
from .text import CONTENT_TYPE, Text

logger = logging.getLogger("trmq.metrics")

CONNECTIONS_MAX = 16
"""A further connection closes the oldest one, so idle peers cannot keep a probe out."""
SCRAPES_MAX = 2
"""The most scrapes at a time. Each keeps its whole text in memory until the peer has read it."""
ANSWER_S = 30.0
"""A connection is closed after this time, whether it has got its answer or not."""
NEEDS_TOKEN = (
    "a scrape needs the header `Authorization: Bearer TOKEN`, with the server's metricsToken; a cluster directory has that token in "
    "operator/metrics-token"
)


class Endpoint:
    """The HTTP server of the metrics port. A probe answers with status 200, or with 503 and the problem.

    A scrape must show `token`, unless that is None. If it is empty, every scrape is refused.
    """

    def __init__(self, host: Host, collector: Collector, token: str | None = None) -> None:
        self._token = token
        self._host = host
        self._collector = collector
        self._probes: dict[bytes, Callable[[], str]] = {
            b"/healthz": lambda: "",
            b"/readyz": collector.problem,
            b"/master": collector.why_not_master,
        }
        self._open: list[trio.CancelScope] = []
        """The scopes of the open connections, the oldest first."""
        self._scrapes = trio.CapacityLimiter(SCRAPES_MAX)

    async def run(self, address: Address, key: str, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen on `address`, and serve until cancelled. Raises `ConfigError` for a busy port, and names `key` as its setting."""
        step_clock.set(self._host.step_clock)
        listeners = list(await self._host.listen(address, key=key))
        task_status.started(self._host.bound(listeners[0]))
        await trio.serve_listeners(self._serve, listeners)

    async def _serve(self, stream: trio.abc.Stream) -> None:
        with trio.move_on_after(ANSWER_S) as scope, suppress(trio.BrokenResourceError):
            self._open.append(scope)
            for old in self._open[:-CONNECTIONS_MAX]:
                old.cancel()
            try:
                await self._answer(_Exchange(stream))
            finally:
                self._open.remove(scope)

    async def _answer(self, exchange: _Exchange) -> None:
        if (request := await exchange.read()) is None:
            return await exchange.say(HTTPStatus.BAD_REQUEST, "this is the metrics port, which speaks HTTP: GET /metrics")
        path = request.target.partition(b"?")[0]
        if request.method not in (b"GET", b"HEAD") or path not in (b"/metrics", *self._probes):
            return await exchange.say(HTTPStatus.NOT_FOUND, "this port has only GET /metrics, /healthz, /readyz and /master")
        if path != b"/metrics":
            problem = self._probes[path]()
            return await exchange.say(HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK, problem or "ok")
        if self._token is not None and not _shows_token(request, self._token):
            return await exchange.say(HTTPStatus.UNAUTHORIZED, NEEDS_TOKEN)
        async with self._scrapes:
            text = Text()
            try:
                await self._collector.collect(text.writer_for)
            except Exception:  # monitoring must not stop its server
                logger.exception("a scrape failed, and gets the HTTP status 500; the server keeps running")
                return await exchange.say(HTTPStatus.INTERNAL_SERVER_ERROR, "the scrape failed: the server's log says why")
            return await exchange.send(HTTPStatus.OK, text.chunks())


def _shows_token(request: h11.Request, token: str) -> bool:
    scheme, _, given = dict(request.headers).get(b"authorization", b"").partition(b" ")
    return bool(token) and scheme.lower() == b"bearer" and hmac.compare_digest(given.strip(), token.encode())


class _Exchange:
    """One HTTP request and its response."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._http = h11.Connection(h11.SERVER)
        self._with_body = True

    async def read(self) -> h11.Request | None:
        """Read the head of the request. Returns None if the peer sends no valid HTTP, or closes the connection first."""
        with suppress(h11.RemoteProtocolError):
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._http.receive_data(bytes(await self._stream.receive_some(4096)))
            if isinstance(event, h11.Request):
                self._with_body = event.method != b"HEAD"
                return event
        return None

    async def say(self, status: HTTPStatus, sentence: str) -> None:
        await self.send(status, [f"{sentence}\n".encode(errors="replace")])

    async def send(self, status: HTTPStatus, chunks: Iterable[bytes]) -> None:
        if self._http.their_state is h11.CLOSED:  # a check of the port, without a request
            return
        headers = [("Content-Type", CONTENT_TYPE), ("Connection", "close")]
        if status is HTTPStatus.UNAUTHORIZED:
            headers.append(("WWW-Authenticate", "Bearer"))
        await self._write(h11.Response(status_code=status, headers=headers, reason=status.phrase))
        for chunk in chunks if self._with_body else ():
            await self._write(h11.Data(chunk))
        await self._write(h11.EndOfMessage())

    async def _write(self, event: h11.Event) -> None:
        await self._stream.send_all(self._http.send(event) or b"")
        await trio.lowlevel.checkpoint()
