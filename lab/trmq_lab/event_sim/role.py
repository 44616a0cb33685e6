"""The base of a simulated broker's roles, and the send that a role receives."""

from __future__ import annotations

from collections.abc import Callable

from trmq.broker.base.commit.pending_acks import Stored
from trmq.wire.command import Command
from trmq_lab.event_sim.world import Conn

NO_COMMAND = Command(0, 0)
ANSWER_BYTES = 120


class CodeAnswer(Stored, gc=False, eq=False):
    """An answer whose frame is one byte: the response code."""

    @classmethod
    def of(cls, end: int, waits: bool = True) -> CodeAnswer:
        return cls(NO_COMMAND, b"\0", end, waits)

    def late(self, code: int) -> bytes:
        return bytes((code,))


class Request:
    """A send that a broker has read. `PendingAcks` posts its `CodeAnswer` here, and `on_code` gets it."""

    __slots__ = ("attempt", "began", "body", "conn", "end", "id", "on_code", "queue_id", "queue_offset", "wait")

    def __init__(self, conn: Conn, id: str, attempt: int, queue_id: int, body: bytes, wait: bool) -> None:
        self.conn = conn
        self.id = id
        self.attempt = attempt
        self.queue_id = queue_id
        self.body = body
        self.wait = wait
        self.began = 0.0
        self.end = 0
        self.queue_offset = -1
        self.on_code: Callable[[Request, int], None]

    def post(self, frames: bytes, /, *, soon: bool) -> None:
        self.on_code(self, frames[0])

    def flush_now(self) -> None: ...


class Role:
    """The role of a running broker. A stopped broker has this base class, which does nothing."""

    def request(self, request: Request) -> None: ...
    def client_ended(self, conn: Conn) -> None: ...
    def flushed(self) -> None: ...

    def closing(self) -> None:
        """The round ends in order, for a stop or for the next round."""

    def ended(self) -> None:
        """The round or the process has ended."""
