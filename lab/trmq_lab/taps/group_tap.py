"""Turns the traffic of consumer groups into history events: offsets, locks and messages that are sent back.

A request counts when the broker reads it, an answer when the broker writes it. The tap looks up a returned message in the broker's log.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Protocol

import attrs
import trio

from trmq.common.record import decode_record
from trmq.message import DELAY, RETRY_PREFIX, UNIQ_KEY, decode_properties
from trmq.sim.pipe import Pipe
from trmq.wire import fastjson
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import BEGAN_MS, PULL_COMMIT_OFFSET
from trmq_lab.taps.disks import DiskLog
from trmq_specs.history import (
    DelayRequested,
    Event,
    OffsetAnswered,
    OffsetCommitted,
    QueueName,
    QueuesLocked,
    QueuesUnlocked,
    SendBackAnswered,
    SendBackReceived,
)

SENDS = (RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2)
REQUESTS = frozenset(
    {
        *SENDS,
        RequestCode.PULL_MESSAGE,
        RequestCode.UPDATE_CONSUMER_OFFSET,
        RequestCode.QUERY_CONSUMER_OFFSET,
        RequestCode.LOCK_BATCH_MQ,
        RequestCode.UNLOCK_BATCH_MQ,
        RequestCode.CONSUMER_SEND_MSG_BACK,
    }
)
NOT_FOUND = 22


class Watched(Protocol):
    """The part of the cluster that this tap uses."""

    def note(self, event: Event) -> None: ...
    def log_of(self, node: str) -> DiskLog | None: ...
    def group_of(self, node: str) -> str: ...


def limit_of(ext: Mapping[str, str]) -> int:
    """The number of retries that the consumer allows, or else the broker's default."""
    return int(ext.get("l") or ext.get("maxReconsumeTimes") or SubscriptionGroupConfig("").retry_max_times)


def properties_of(command: Command) -> Mapping[str, str]:
    """The message properties of a send request."""
    return _properties(command.ext.get("i") or command.ext.get("properties") or "")


@lru_cache(maxsize=256)
def _properties(text: str) -> Mapping[str, str]:
    """Cached, because the tap sees each send several times."""
    return MappingProxyType(decode_properties(text.encode()))


def topic_of(command: Command) -> str:
    return command.ext.get("b") or command.ext.get("topic", "")


def queues_of(found: list[dict[str, object]]) -> frozenset[QueueName]:
    return frozenset((str(queue["topic"]), int(str(queue["queueId"]))) for queue in found)


@attrs.define(eq=False)
class GroupTap:
    """`NetworkTap` passes it every command."""

    cluster: Watched
    _asked: dict[tuple[object, int], Event | Command] = attrs.Factory(dict)
    _given_up: dict[tuple[object, int], frozenset[QueueName]] = attrs.Factory(dict)
    """Per unanswered lock request: the queues that the same consumer has unlocked in a later request."""

    def heard(self, connection: object, pipe: Pipe, command: Command, op: str) -> None:
        if op == "read":
            if command.code in REQUESTS and not command.is_response:
                self._request(connection, pipe.name[0], pipe.name[1], command)
        elif command.is_response:
            asked = self._asked.pop((connection, command.opaque), None)
            given_up = self._given_up.pop((connection, command.opaque), frozenset())
            if asked is not None:
                self._answer(asked, pipe.name[1], pipe.name[0], command, given_up)

    def _request(self, connection: object, client: str, node: str, command: Command) -> None:
        now = trio.current_time()
        ext = command.ext
        match command.code:
            case RequestCode.SEND_MESSAGE_V2 | RequestCode.SEND_MESSAGE:
                self._send(connection, client, node, command, now)
            case RequestCode.PULL_MESSAGE:
                if int(ext["sysFlag"]) & PULL_COMMIT_OFFSET:
                    self._commit(client, node, ext)
            case RequestCode.UPDATE_CONSUMER_OFFSET:
                self._commit(client, node, ext)
            case RequestCode.QUERY_CONSUMER_OFFSET | RequestCode.LOCK_BATCH_MQ:
                self._asked[connection, command.opaque] = command
            case RequestCode.UNLOCK_BATCH_MQ:
                body = fastjson.loads(command.body)
                queues = queues_of(body["mqSet"])
                for key, asked in self._asked.items():
                    if key[0] is connection and isinstance(asked, Command) and asked.code == RequestCode.LOCK_BATCH_MQ:
                        self._given_up[key] = self._given_up.get(key, frozenset()) | queues
                self.cluster.note(QueuesUnlocked(client, node, body["consumerGroup"], queues, now))
            case RequestCode.CONSUMER_SEND_MSG_BACK:
                id, times = self._record(node, int(ext["offset"]))
                event = SendBackReceived(client, node, ext["group"], id, times, int(ext["delayLevel"]), limit_of(ext), at=now)
                self._asked[connection, command.opaque] = event
                self.cluster.note(event)

    def _commit(self, client: str, node: str, ext: dict[str, str]) -> None:
        queue = (ext["topic"], int(ext["queueId"]))
        group = self.cluster.group_of(node)
        now = trio.current_time()
        self.cluster.note(OffsetCommitted(ext["consumerGroup"], group, queue, int(ext["commitOffset"]), now, client, node))

    def _record(self, node: str, offset: int) -> tuple[str, int]:
        log = self.cluster.log_of(node)
        assert log is not None
        message = decode_record(log.read(offset, log.size_at(offset)))
        return message.properties.get(UNIQ_KEY, "?"), message.reconsume_times

    def _send(self, connection: object, client: str, node: str, command: Command, now: float) -> None:
        properties = properties_of(command)
        topic = topic_of(command)
        ext = command.ext
        id = properties.get(UNIQ_KEY, "?")
        level = int(properties.get(DELAY, "0"))
        if topic.startswith(RETRY_PREFIX):
            times = int(ext.get("j") or ext.get("reconsumeTimes") or 0)
            limit = limit_of(ext)
            group = topic.removeprefix(RETRY_PREFIX)
            event = SendBackReceived(client, node, group, id, times - 1, level if times <= limit else -1, limit, True, now)
            self._asked[connection, command.opaque] = event
            self.cluster.note(event)
        elif level:
            self.cluster.note(DelayRequested(id, node, topic, level, now))

    def _answer(self, asked: Event | Command, client: str, node: str, answer: Command, given_up: frozenset[QueueName]) -> None:
        now = trio.current_time()
        if isinstance(asked, SendBackReceived):
            good = answer.code in ((0, 10, 11, 12) if asked.resent else (0,))
            late = good and bool(answer.code or answer.remark)
            self.cluster.note(SendBackAnswered(client, node, asked.consumer_group, asked.id, good, now, late))
        elif isinstance(asked, Command) and asked.code == RequestCode.LOCK_BATCH_MQ and answer.code == 0:
            body = fastjson.loads(asked.body)
            found = fastjson.loads(answer.body).get("lockOKMQSet") or []
            self.cluster.note(QueuesLocked(client, node, body["consumerGroup"], queues_of(found) - given_up, now))
        elif isinstance(asked, Command) and asked.code == RequestCode.QUERY_CONSUMER_OFFSET and answer.code in (0, NOT_FOUND):
            ext = asked.ext
            group = self.cluster.group_of(node)
            if ext.get(BEGAN_MS) == "":  # the consumer asked only for its group's start time
                return
            offset = int(answer.ext["offset"]) if answer.code == 0 else -1
            queue = (ext["topic"], int(ext["queueId"]))
            self.cluster.note(OffsetAnswered(client, node, ext["consumerGroup"], group, queue, offset, now))
