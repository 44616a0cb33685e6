"""`ConsumerTap`: turns the traffic at the consumers' hosts into events, so trmq's client and the official ones are judged alike."""

from __future__ import annotations

from collections.abc import Callable, Container

import attrs
import trio

from trmq.sim.pipe import Pipe
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.frame import FrameDecoder
from trmq.wire.headers.pull import BEGAN_MS, PULL_COMMIT_OFFSET, PULL_SUBSCRIPTION
from trmq_specs.healthy_day import CommitRead, CommitSent, PullReturned
from trmq_specs.history import Event

PULLS = (RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE)


@attrs.frozen
class Asked:
    request: Command
    at: float
    is_anonymous: bool


@attrs.define
class Connection:
    consumer: str
    server: str
    requests: FrameDecoder = attrs.Factory(FrameDecoder)
    answers: FrameDecoder = attrs.Factory(FrameDecoder)
    asked: dict[int, Asked] = attrs.Factory(dict)
    has_heartbeat: bool = False


class ConsumerTap:
    """A consumer has the name of its host. Only requests about `topic` count."""

    def __init__(self, consumers: Container[str], topic: str, note: Callable[[Event], None], is_slave: Callable[[str], bool]) -> None:
        self._consumers = consumers
        self._topic = topic
        self._note = note
        self._is_slave = is_slave
        self._outgoing: dict[Pipe, Connection] = {}
        self._incoming: dict[Pipe, Connection] = {}

    def opened(self, there: Pipe, back: Pipe) -> None:
        if there.name[0] in self._consumers:
            self._outgoing[there] = self._incoming[back] = Connection(*there.name)

    def sent(self, pipe: Pipe, data: bytes) -> None:
        if (connection := self._outgoing.get(pipe)) is not None:
            for command in connection.requests.feed(bytes(data)):
                if not command.is_response:
                    self._request(connection, command)

    def read(self, pipe: Pipe, data: bytes) -> None:
        if (connection := self._incoming.get(pipe)) is not None:
            for command in connection.answers.feed(bytes(data)):
                if command.is_response and (asked := connection.asked.pop(command.opaque, None)):
                    self._answer(connection, asked, command)

    def ended(self, pipe: Pipe, by: str) -> None: ...

    def _request(self, connection: Connection, command: Command) -> None:
        connection.has_heartbeat |= command.code == RequestCode.HEART_BEAT
        ext = command.ext
        now = trio.current_time()
        if ext.get("topic") != self._topic:
            return
        flags = int(ext["sysFlag"]) if command.code in PULLS else 0
        if command.code == RequestCode.UPDATE_CONSUMER_OFFSET or flags & PULL_COMMIT_OFFSET:
            self._note(CommitSent(connection.consumer, int(ext["commitOffset"]), now, self._is_slave(connection.server)))
        asks_for_offset = command.code == RequestCode.QUERY_CONSUMER_OFFSET and ext.get(BEGAN_MS) != ""
        if command.code in PULLS or asks_for_offset:
            connection.asked[command.opaque] = Asked(command, now, not (flags & PULL_SUBSCRIPTION or connection.has_heartbeat))

    def _answer(self, connection: Connection, asked: Asked, answer: Command) -> None:
        consumer = connection.consumer
        now = trio.current_time()
        succeeded = answer.code == ResponseCode.SUCCESS
        if asked.request.code in PULLS:
            offset = int(asked.request.ext["queueOffset"])
            remark = f"{answer.code} {answer.remark}"
            told = int(answer.ext.get("nextBeginOffset", offset))
            moved_to = told if answer.code == ResponseCode.PULL_OFFSET_MOVED or (told != offset and not succeeded) else None
            self._note(PullReturned(consumer, offset, succeeded, moved_to, asked.at, now, asked.is_anonymous, remark))
        elif succeeded or answer.code == ResponseCode.QUERY_NOT_FOUND:
            found = int(answer.ext["offset"]) if succeeded else None
            self._note(CommitRead(consumer, found, asked.at, now, self._is_slave(connection.server)))
