"""`DirectReader`: does a reader's work in the task of its peer, on a connection inside one process (`local`). That saves two task switches
for each request.

* It is called only while the reader waits for bytes. So all earlier requests are handled, and the port has not been closed.
* A request passes the same service as one from a socket, with its access checks and its group commit.
* Nothing waits here. A request that must wait for the disk or for a turn goes to the reader, as bytes.
* A client's callback runs inside the server, perhaps in a commit. Its requests go to the reader too, so the server is never re-entered.
"""

from __future__ import annotations

from collections.abc import Callable
from types import GeneratorType

from trmq.host import Buffer, WouldBlock
from trmq.remoting.connection import Connection
from trmq.remoting.hub import Hub
from trmq.remoting.service import Answer, Deferred, Job, Service
from trmq.wire.codes import FLAG_RESPONSE
from trmq.wire.command import Command
from trmq.wire.frame import FrameDecoder, FrameRun, in_turn


class DirectReader:
    """Handles the input of one end of an in-process connection, when the other end calls it.

    `failed` turns a handler's error into an answer, and `start_job` starts a `Job`. Both belong to the connection's reader.
    """

    __slots__ = ("_decoder", "_failed", "_hub", "_service", "_start_job", "answers", "conn")

    def __init__(
        self,
        hub: Hub,
        conn: Connection,
        service: Service,
        failed: Callable[[Command, Exception], bytes | None],
        start_job: Callable[[Job, Command], None],
    ) -> None:
        self._hub = hub
        self.conn = conn
        self._service = service
        self._failed = failed
        self._start_job = start_job
        self._decoder = FrameDecoder()
        self.answers: list[Command] = []
        """At the server: the answers of `LocalCommand.succeed`. They leave with the connection's next write."""

    # --- at the server

    def has_time(self) -> bool:
        """Whether the server takes a request directly now.

        The first request is left to the reader, which notes that the peer has sent one. So are requests in a long round of the event loop,
        because the reader lets other tasks run.
        """
        return bool(self.conn.language) and not self._hub.is_late

    def take_request(self, command: Command) -> bool:
        """Handle one request in the client's task. Returns False if the client must send the request again, to the reader."""
        conn = self.conn
        conn.used = True
        conn.heard += 1
        answer: Answer
        try:
            answer = self._service.handle(conn, command)
        except AssertionError as bug:
            self._stop_server(bug)
            return True
        except WouldBlock:
            return False
        except Exception as error:
            answer = self._failed(command, error)
        if answer is None:
            return True
        if type(answer) is bytes:
            conn.post(answer)
        elif isinstance(answer, Deferred):
            self._finish([answer])
        elif isinstance(answer, Job):
            self._start_job(answer, command)
        else:
            # A handler in steps needs a task that can wait. Its generator has not started, so the reader can handle the request anew.
            assert isinstance(answer, GeneratorType)
            answer.close()
            return False
        return True

    def take_sends(self, data: bytes, leave: Callable[[bytes], None]) -> None:
        """Store the first frames of `data`, as far as the kernel takes them. `leave` gets the others, before any is answered."""
        conn = self.conn
        cut_run = self.conn.decoder.cut_run
        if cut_run is None or conn.take_run is None or (frames := cut_run(data, 0)) is None:
            leave(data)
            return
        conn.used = True
        conn.heard += 1
        run = FrameRun(0, 0, frames=frames)
        try:
            deferred = conn.take_run(conn, run)
        except Exception as error:
            self._stop_server(error)
            return
        end = frames.end if run.at == frames.count else sum(len(run.frames.frame(number)) for number in range(run.at))
        if end < len(data):
            leave(data[end:])
        if deferred:
            self._finish(deferred)

    def _finish(self, deferred: list[Deferred]) -> None:
        """Let the service finish deferred answers, as at the end of a read batch, and post the frames that are ready."""
        try:
            frames = b"".join(self._service.finish(self.conn, deferred))
        except Exception as error:
            self._stop_server(error)
            return
        if frames:
            self.conn.post(frames)

    def _stop_server(self, error: Exception) -> None:
        """Close the connection, and raise `error` in a task of the server.

        The error is a failed disk or a bug. The client's task would only log it, and the server would go on.
        """

        async def fail() -> None:
            raise error

        self.conn.close_soon(f"the server has failed: {error}")
        self._hub.nursery.start_soon(fail)

    # --- at the client

    def take_frames(self, data: Buffer) -> bool:
        """Decode whole frames of the server, and deliver them as answers.

        Returns False, and delivers none, if one is a request of the server or cannot be decoded. Then all go to the reader, which keeps
        their order.
        """
        self._decoder.cut_run = self.conn.decoder.cut_run
        commands = self._decoder.feed(bytes(data))
        if self._decoder.failed is not None:
            return False
        for command in commands:
            if not command.flag & FLAG_RESPONSE and type(command) is not FrameRun:
                return False
        self.take_answers(commands)
        return True

    def take_answers(self, commands: list[Command]) -> None:
        """Deliver the server's answers to the requests that wait for them."""
        conn = self.conn
        take_run = self.conn.take_run
        conn.used = True
        conn.heard += 1
        for command in commands if take_run is None else in_turn(commands):
            if take_run is not None and type(command) is FrameRun:
                take_run(conn, command)
            else:
                conn.answered(command)
