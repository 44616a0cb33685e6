"""The service behind a connection, the answers of its handlers, and how errors become answers."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Generator, Iterable
from functools import partial
from typing import Any, Protocol, TypeAlias

import msgspec

from trmq.errors import DiskFailed, DiskFull, MessageIllegal, RemoteProtocolError, RemoteRefused, TrmqError
from trmq.remoting.connection import Connection
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response

log = logging.getLogger("trmq.remoting")


class Deferred(msgspec.Struct, gc=False, eq=False):
    """The base class of answers that are given at the end of the read batch, as for a stored message. Each message needs one, and a struct
    is created three times as fast as a class with an `__init__`."""


class Job:
    """The answer of the rare handler that has to wait. `run` runs in a task of its own, and returns the answer's frame or None.

    An error of `run` becomes an error answer.
    """

    __slots__ = ("run",)

    def __init__(self, run: Callable[[], Awaitable[bytes | None]]) -> None:
        self.run = run


Wait: TypeAlias = Callable[[], Awaitable[None]]
"""A function that a handler in steps yields to wait, usually for the disk."""

HandlerSteps: TypeAlias = Generator[Any, None, "bytes | Deferred | Job | None"]
"""A handler that works in steps and returns its answer at the end. Other connections run at each `yield`. It yields None, or a `Wait` that
must finish before the next step."""

Answer: TypeAlias = bytes | Deferred | Job | HandlerSteps | None
"""The result of a handler.

    bytes         the answer's frame, which is written with the others of the read batch
    Deferred      `Service.finish` gives the frame at the end of the read batch
    Job           a task of its own gives the frame, while the connection goes on
    HandlerSteps  the work is done in steps, and the connection's next request waits for it
    None          no answer now: the request is one-way, or the service calls `Connection.post` later
"""


class Service(Protocol):
    """Handles the requests of a connection. A service that defers no answer, or uses no disk, may inherit `finish` or `disk_failed`."""

    def handle(self, conn: Connection, command: Command, /) -> Answer:
        """Serve one request, without `await`. A `TrmqError` becomes an error answer; an AssertionError is a bug and stops the server."""
        ...

    def finish(self, conn: Connection, deferred: list[Any], /) -> Iterable[bytes]:
        """Finish the deferred answers of a read batch, before any answer is written. Returns the frames that are ready now."""
        raise AssertionError("this service defers no answer")

    def disk_failed(self, error: DiskFailed, /) -> None:
        """The disk failed during a request. The requester gets an error answer, and a server must stop."""
        raise AssertionError("no request of this service lets a failed write escape")

    def opened(self, conn: Connection, /) -> None:
        """Called before the first request, and once more if a header of the PROXY protocol then changes the connection's ends."""

    def closed(self, conn: Connection, /) -> None: ...


def error_code(error: Exception) -> int:
    """The response code for a request that has failed with `error`."""
    if isinstance(error, RemoteProtocolError):
        return error.response_code
    if isinstance(error, RemoteRefused):
        return error.code
    if isinstance(error, DiskFull):
        return ResponseCode.SERVICE_NOT_AVAILABLE
    return ResponseCode.MESSAGE_ILLEGAL if isinstance(error, MessageIllegal) else ResponseCode.SYSTEM_ERROR


def failure(command: Command, error: Exception) -> bytes | None:
    """The error answer to a failed request. None for a one-way request."""
    code = error_code(error)
    if not isinstance(error, TrmqError):  # a bug, but a client must not be able to stop the server with it
        log.error(
            "request %d failed with an unexpected error (the number is the request code); the server keeps running",
            command.code,
            exc_info=error,
        )
        return None if command.is_oneway else encode_response(command, code, remark=f"{type(error).__name__}: {error}")
    return None if command.is_oneway else encode_response(command, code, remark=str(error))


def followed(answer: Answer, ended: Callable[[Answer], object], failed: Callable[[BaseException], None]) -> Answer:
    """Return an answer that acts like `answer`, and reports its end.

    When its steps and its job have ended, `ended` gets the result, or `failed` gets the error. Any other kind of answer goes to `ended` at
    once.
    """
    if isinstance(answer, Generator):
        return _followed_steps(answer, ended, failed)
    if isinstance(answer, Job):
        return Job(partial(_followed_job, answer, ended, failed))
    ended(answer)
    return answer


def _followed_steps(steps: HandlerSteps, ended: Callable[[Answer], object], failed: Callable[[BaseException], None]) -> HandlerSteps:
    answer: Answer = steps
    try:
        while isinstance(answer, Generator):
            answer = yield from answer
    except BaseException as error:
        failed(error)
        raise
    answer = followed(answer, ended, failed)
    assert not isinstance(answer, Generator)
    return answer


async def _followed_job(job: Job, ended: Callable[[Answer], object], failed: Callable[[BaseException], None]) -> bytes | None:
    try:
        answer = await job.run()
    except BaseException as error:
        failed(error)
        raise
    ended(answer)
    return answer
