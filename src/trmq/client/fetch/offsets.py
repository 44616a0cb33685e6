"""Reads and commits a group's offsets on the brokers. Broadcasting consumers use files instead (`local_offsets.py`).

It also asks the brokers since when the group consumes a topic. A queue without an offset starts at that time (`consume.start_offsets`).

Source: `RemoteBrokerOffsetStore`; ref:client#5.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Protocol

import trio

from trmq.client.core.calls import API_TIMEOUT, SOON, offset_of
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_each, ask_first, ask_together, log_level
from trmq.client.values.process_queue import by_broker
from trmq.errors import ConnectionLost, RemoteRefused, TrmqError
from trmq.message import MessageQueue
from trmq.remoting import Connection
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import BEGAN_MS, EARLIER_MS, OFFSET_CHOSEN, PROVISIONAL
from trmq.wire.trail import Trail

logger = logging.getLogger("trmq.client")

RETURNED_S = 1.0
"""Seconds that a lost master gets to answer when a queue moves to another member."""

# After a failed check of a lost master (`_returned`), the next one waits `ABSENT_S` plus `ABSENT` times the duration of that check.
ABSENT_S = 0.5
ABSENT = 5.0


NO_TRAILS: Mapping[MessageQueue, Trail] = {}


class Offsets(Protocol):
    """The place where a consumer keeps its offsets: the brokers, or local files."""

    async def read(self, queue: MessageQueue) -> int | None:
        """The stored offset, None if there is none. Raises `TrmqError` when it cannot be known now."""
        ...

    def trail(self, queue: MessageQueue) -> Trail:
        """The last messages that were read before the stored offset."""
        ...

    def unproven_ms(self, queue: MessageQueue) -> int | None:
        """When the offset was stored, if the queue may have been re-created since."""
        ...

    async def begin(self, queue: MessageQueue, since_ms: int | None) -> int | None:
        """Ask the broker where a group without an offset starts the queue. None: the consumer chooses.

        `since_ms` is the time since which the group consumes the topic, if that is known. Raises `TrmqError`.
        """
        ...

    async def commit(
        self, offsets: Mapping[MessageQueue, int], *, confirmed: bool, trails: Mapping[MessageQueue, Trail] = NO_TRAILS
    ) -> set[MessageQueue]:
        """Store offsets, and return the queues that succeeded. `confirmed` waits for the broker's answer. `trails`: the last messages read
        from each queue. An offset without a trail counts as chosen by the application."""
        ...

    async def since_ms(self, topic: str) -> int | None:
        """Since when (ms) the group consumes the topic, or None if that is unknown."""
        ...

    async def share_since(self, topic: str, ms: int) -> None:
        """Tell the masters that the group consumes the topic since `ms`. Each rewinds the queues that it has started too late."""
        ...


class BrokerOffsets:
    """Offsets of a group on the brokers that hold the queues: at the master, or at a slave while the master does not answer.

    A start offset that the broker chose is *provisional* if the broker may still rewind it (`share_since`). With `by_hand`, the application
    moves the group itself, so each commit makes such a start final."""

    def __init__(self, instance: Instance, group: str, *, by_hand: bool = False) -> None:
        self._instance = instance
        self._group = group
        self._final = {PROVISIONAL: "false"} if by_hand else {}
        self._absent: dict[str, float] = {}
        """Broker name -> the earliest time to check its lost master again."""
        self._masters: dict[str, str] = {}
        """Broker name -> the master's last known address. A name server may forget a running broker."""
        self._since_ms: dict[str, dict[str, int | None]] = {}
        """Topic -> broker name -> since when the group consumes the topic. A broker that has answered is not asked again."""
        self._told: dict[tuple[str, str], tuple[Connection | None, int]] = {}
        """(Topic, broker name) -> the earliest time, as its master was told on this connection."""
        self._entered: set[tuple[str, str]] = set()
        """(Topic, broker name) where the group is known to have an offset."""
        self._entering: defaultdict[tuple[str, str], trio.Lock] = defaultdict(trio.Lock)
        """Held during the group's first commit in a topic and broker group."""

    def _entry(self, queue: MessageQueue) -> tuple[str, str]:
        return queue.topic, self._instance.home(queue)

    def _fields(self, queue: MessageQueue) -> dict[str, str]:
        return {"consumerGroup": self._group, "topic": queue.topic, "queueId": str(queue.queue_id), "bname": queue.broker_name}

    async def read(self, queue: MessageQueue) -> int | None:
        offset = await self._query(queue, {"setZeroIfNotFound": "false"})
        if offset is not None:
            self._entered.add(self._entry(queue))
        return offset

    def trail(self, queue: MessageQueue) -> Trail:
        return Trail()  # an offset that a broker keeps always refers to that broker's log

    def unproven_ms(self, queue: MessageQueue) -> int | None:
        return None

    async def begin(self, queue: MessageQueue, since_ms: int | None) -> int | None:
        if since_ms is None:
            return await self._query(queue, {})
        # Apache's broker does not keep this time. If trmq takes over its store later, the group seems older than all messages. So the
        # start is provisional only if every broker that has answered knows the time.
        all_keep_time = None not in self._since_ms.get(queue.topic, {}).values()
        return await self._query(queue, {BEGAN_MS: str(since_ms)} | ({PROVISIONAL: "true"} if all_keep_time else {}))

    async def _ask(self, queue: MessageQueue, code: int, more: dict[str, str], *, timeout: float = API_TIMEOUT) -> Command:
        """Ask the broker that keeps the queue's offset now."""
        fields = self._fields(queue) | more
        master = await self._returned(queue) or self._unlisted(queue)
        if master is None:
            return await self._instance.ask_queue(queue, code, fields, timeout=timeout)
        await self._instance.health.check_name(master, self._instance.home(queue))
        return await self._instance.ask(master, code, fields, timeout=timeout)

    async def _query(self, queue: MessageQueue, more: dict[str, str]) -> int | None:
        """Send QUERY_CONSUMER_OFFSET with `more` fields. Returns the offset, or None if the broker has none."""
        code = RequestCode.QUERY_CONSUMER_OFFSET
        try:
            offset = offset_of(await self._ask(queue, code, more, timeout=5.0), code)
        except RemoteRefused as error:
            if error.code == ResponseCode.QUERY_NOT_FOUND:
                return None
            raise
        return offset if offset >= 0 else None

    async def since_ms(self, topic: str) -> int | None:
        instance = self._instance
        route = self._instance.known_route(topic)
        fields = self._since_fields(topic)
        answers = self._since_ms.setdefault(topic, {})

        async def ask(address: str) -> int | None:
            try:
                answer = await instance.ask(address, RequestCode.QUERY_CONSUMER_OFFSET, fields)
            except RemoteRefused as error:
                if error.code != ResponseCode.QUERY_NOT_FOUND:  # from Apache's broker
                    raise
                return None
            return int(answer.ext[BEGAN_MS]) if BEGAN_MS in answer.ext else None

        async def ask_group(name: str) -> None:
            """Ask the master or a slave. Wait for a slow broker, because it may be the only one that knows."""
            there = [one.address for one in instance.health.order(route, name) if not instance.health.is_lost(one.address)]
            if there:
                _, answers[name] = await ask_first(there, ask, head_start=SOON)

        await ask_each(() if route is None else sorted(route.brokers.keys() - answers.keys()), ask_group)
        return min((ms for ms in answers.values() if ms is not None), default=None)

    def _since_fields(self, topic: str) -> dict[str, str]:
        """The fields of an offset query that asks since when the group consumes the topic. An empty `BEGAN_MS` means that question."""
        return {"consumerGroup": self._group, "topic": topic, "queueId": "0", BEGAN_MS: ""}

    async def share_since(self, topic: str, ms: int) -> None:
        if len(answers := self._since_ms.get(topic, {})) > 1:
            await ask_each(sorted(answers), lambda name: self._tell_since(topic, name, ms))

    async def _tell_since(self, topic: str, name: str, ms: int) -> None:
        """Tell one master the group's earliest time, unless it has got that time on the present connection.

        A master is told again on a new connection, because it may have crashed.
        """
        instance = self._instance
        master = self._instance.live_master(topic, name)
        if master is None or self._told.get((topic, name)) == (instance.remoting.connected(master), ms):
            return
        try:
            await instance.ask(master, RequestCode.QUERY_CONSUMER_OFFSET, self._since_fields(topic) | {EARLIER_MS: str(ms)})
        except RemoteRefused as error:
            if error.code != ResponseCode.QUERY_NOT_FOUND:
                raise
        self._told[topic, name] = instance.remoting.connected(master), ms

    async def store(self, queue: MessageQueue, offset: int, trail: Trail | None = None) -> None:
        """Commit one offset. Without a trail it counts as chosen by the application, not reached by reading. Raises `RemoteRefused`,
        `ConnectionLost`, `RequestTimeout`.

        Other commits wait for the group's first one in a topic. If Apache's broker handles two first commits at once, it may keep only one.
        """
        if (entry := self._entry(queue)) not in self._entered:
            async with self._entering[entry]:
                if entry not in self._entered:
                    await self._store(queue, offset, trail)
                    self._entered.add(entry)
                    return
        await self._store(queue, offset, trail)

    async def _store(self, queue: MessageQueue, offset: int, trail: Trail | None) -> None:
        why = {OFFSET_CHOSEN: "true"} if trail is None else {**trail.fields(), **self._final}
        await self._ask(queue, RequestCode.UPDATE_CONSUMER_OFFSET, {"commitOffset": str(offset), **why})

    def _unlisted(self, queue: MessageQueue) -> str | None:
        """The master's last known address, if the queue's broker group is missing from the route."""
        route = self._instance.known_route(queue.topic)
        name = self._instance.home(queue)
        if route is not None and name in route.brokers:
            if (master := route.address(name)) is not None:
                self._masters[name] = master
            return None
        return self._masters.get(name)

    async def _returned(self, queue: MessageQueue) -> str | None:
        """The address of a lost master that has returned unnoticed. None if the master was not lost, or is still down.

        A queue must change owners at the master. The master may miss offsets that a slave gets, and a slave's own offsets are older. So a
        master whose process had ended is checked once more. A silent master is not waited for again. Upholds P-DUP-5.
        """
        instance = self._instance
        name = self._instance.home(queue)
        health = instance.health
        master = instance.master(queue.topic, name)
        if trio.current_time() < self._absent.get(name, 0.0) or (master is not None and not health.may_be_back(master)):
            return None
        began = trio.current_time()
        with suppress(TrmqError), trio.move_on_after(RETURNED_S):
            if master is None:
                route = await instance.fresh_route(queue.topic)
                master = None if route is None else route.address(name)
            if master is not None and (not health.is_lost(master) or await health.introduce(master)) and health.is_of(master, name):
                return master
        now = trio.current_time()
        self._absent[name] = now + ABSENT_S + (now - began) * ABSENT
        return None

    async def _tell(self, queue: MessageQueue, offset: int, trail: Trail | None) -> None:
        """Commit one-way to a broker that is not lost. Raises `ConnectionLost`; the next commit then repeats the offset."""
        fields = {**self._fields(queue), "commitOffset": str(offset)}
        health = self._instance.health
        remoting = self._instance.remoting
        for choice in health.order(self._instance.known_route(queue.topic), self._instance.home(queue)):
            if health.is_lost(choice.address):
                continue
            shown = {} if trail is None else trail.fields(remoting.connected(choice.address))
            try:
                await remoting.oneway(choice.address, RequestCode.UPDATE_CONSUMER_OFFSET, {**fields, **shown})
            except ConnectionLost:
                health.lost(choice.address)
            else:
                return
        raise ConnectionLost(f"no master or slave of broker {queue.broker_name!r} answers", definite=True)

    async def commit(
        self, offsets: Mapping[MessageQueue, int], *, confirmed: bool, trails: Mapping[MessageQueue, Trail] = NO_TRAILS
    ) -> set[MessageQueue]:
        stored: set[MessageQueue] = set()
        some = by_broker(offsets, self._instance.home)

        async def commit_one(queue: MessageQueue) -> None:
            if await self._commit_one(queue, offsets[queue], trails.get(queue), confirmed):
                stored.add(queue)

        async def commit_at(name: str) -> None:
            await ask_together(some[name], commit_one)

        _, failures = await ask_each(some, commit_at)
        for name, error in failures.items():
            logger.log(
                log_level(error),
                "offsets of group %s not committed at broker %s, so messages may be delivered again unless a later commit succeeds: %s",
                self._group,
                name,
                error,
            )
        return stored

    async def _commit_one(self, queue: MessageQueue, offset: int, trail: Trail | None, confirmed: bool) -> bool:
        """Commit one offset, and return False if the broker refuses it.

        Raises `ConnectionLost` or `RequestTimeout`, so that the caller skips the other queues of this broker.
        """
        try:
            await (self.store if confirmed else self._tell)(queue, offset, trail)
        except NO_ANSWER:
            raise
        except TrmqError as error:
            logger.info(
                "offset %d of %s not committed, so messages may be delivered again unless a later commit succeeds: %s", offset, queue, error
            )
            return False
        return True


async def store_first(instance: Instance, master: str, place: dict[str, str]) -> None:
    """Commit 0, unless there is an offset. `place` has the fields that name the group and the queue. This needs no route."""
    try:
        await instance.ask(master, RequestCode.QUERY_CONSUMER_OFFSET, place | {"setZeroIfNotFound": "false"})
    except RemoteRefused as error:
        if error.code != ResponseCode.QUERY_NOT_FOUND:
            raise
        await instance.ask(master, RequestCode.UPDATE_CONSUMER_OFFSET, place | {"commitOffset": "0"})
