"""Retention of one topic. If the story is alone, the brokers' own time is 0, so only the topics' rules keep a file.

An operator purges one topic, the second has a time of some seconds, and a slow group reads the third. Further topics get a short time
during the faults.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

import trio
from msgspec.structs import replace

import trmq
from trmq.common.record import decode_records
from trmq.message import KEYS, decode_message_id, encode_properties
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PullMessage, QueryMessage, UpdateConsumerOffset
from trmq.wire.retention import RESERVE_TIME, UNTIL_READ
from trmq_lab.features.play import Feature, Run
from trmq_lab.group_clients.clients import SEND
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.servers import Servers
from trmq_specs.elections import HEALS_S
from trmq_specs.features import topic_retention
from trmq_specs.features.topic_retention import LOOK_S, KeptRead, KeptSent, PurgeBegan, PurgeEnded, RuleSet, TopicListed

PURGED, AGED, UNREAD = TOPICS = "Purged", "Aged", "Unread"
SHORTENED = tuple(f"Shortened{number}" for number in range(5))
READER = "reader"
KEY = "k"
AGED_S = 12
CONFIG: dict[str, Any] = {"file_reserved_time": 0, "delete_when": ";".join(map(str, range(24))), "clean_resource_interval": 1000}


class Keeper:
    """The steps of an application in one broker group. They ask only the newest master, because a deposed one knows no later purge."""

    def __init__(self, run: Run, servers: Servers, ids: Iterator[int]) -> None:
        self._run = run
        self.servers = servers
        self._ids = ids
        self._epoch = 0

    def share(self, topic: str) -> str:
        """The events' name for the topic's queue in this group."""
        return f"{topic}@{self.servers.name}"

    def _master(self) -> str | None:
        servers = self.servers
        for name in servers.masters()[:1]:
            if (failover := servers.serving[name].failover) is not None:
                if failover.serving.epoch < self._epoch:
                    return None
                self._epoch = failover.serving.epoch
            return name
        return None

    async def send(self, topic: str, size: int) -> None:
        id = next(self._ids)
        began = trio.current_time()
        master = self._master()
        if master is not None:
            fields = replace(SEND, topic=topic, properties=encode_properties({KEYS: KEY}).decode())
            answer = await self._run.clients.ask(master, RequestCode.SEND_MESSAGE_V2, fields, (b"%d" % id).ljust(size))
            if answer is not None and answer.code == ResponseCode.SUCCESS:
                offset = int(answer.ext["queueOffset"])
                _, log_offset = decode_message_id(answer.ext["msgId"])
                self._run.note(KeptSent(began, trio.current_time(), id, self.share(topic), offset, log_offset))

    async def _pull(self, node: str, topic: str, offset: int, most: int = 32) -> tuple[int, list[tuple[int, int]]] | None:
        """The queue's first offset, and the offset and id of each message."""
        fields = PullMessage(READER, topic, 0, offset, most, PULL_SUBSCRIPTION, 0, 0, sub_version=0, subscription="*")
        answer = await self._run.clients.ask(node, RequestCode.PULL_MESSAGE, fields)
        if answer is None or "minOffset" not in answer.ext:
            return None
        return int(answer.ext["minOffset"]), [(one.queue_offset, int(one.body)) for one in decode_records(answer.body)]

    async def read(self, most: int) -> None:
        """The named group reads on from its offset, and commits."""
        if (master := self._master()) is None:
            return
        offset = self.servers.serving[master].offsets.query(READER, UNREAD, 0) or 0
        found = await self._pull(master, UNREAD, offset, most)
        if found is not None and found[0] > offset:
            found = await self._pull(master, UNREAD, found[0], most)
        if found is not None and found[1]:
            for _, id in found[1]:
                self._run.note(KeptRead(trio.current_time(), id))
            await self._run.clients.ask(
                master, RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset(READER, UNREAD, 0, found[1][-1][0] + 1)
            )

    async def look(self, topic: str, node: str | None = None) -> None:
        """List a topic at the master, or at a `node` of a settled group."""
        began = trio.current_time()
        offset = 0
        ids = set[int]()
        if (asked := node or self._master()) is None:
            return
        log_start = broker.store.min_phy if (broker := self.servers.serving.get(asked)) else 0
        while (found := await self._pull(asked, topic, offset)) is not None and (found[1] or offset < found[0]):
            ids.update(id for _, id in found[1])
            offset = found[1][-1][0] + 1 if found[1] else found[0]
        answer = await self._run.clients.ask(asked, RequestCode.QUERY_MESSAGE, QueryMessage(topic, KEY, 64, 0, 1 << 62))
        ids.update(int(one.body) for one in decode_records(b"" if answer is None else answer.body))
        if found is not None:
            is_settled = node is not None
            by_slave = is_settled and node != self._master()
            self._run.note(
                TopicListed(began, trio.current_time(), asked, self.share(topic), found[0], frozenset(ids), is_settled, by_slave, log_start)
            )

    async def look_everywhere(self, topics: Sequence[str]) -> None:
        master = self._master()
        for node in sorted(self.servers.brokers, key=lambda node: node != master):
            for topic in topics:
                await self.look(topic, node)

    async def work(self) -> None:
        rng = self._run.rng
        while self._run.striking:
            await self._run.pace(rng.random() * 0.2)
            dice = rng.random()
            if dice < 0.65:
                await self.send(rng.choice(TOPICS), rng.choice((10, 1500)))
            elif dice < 0.92:
                await self.look(rng.choice(TOPICS))
            else:
                await self.read(rng.choice((1, 4)))


class Operator:
    """Uses the product's commands. What one has confirmed must hold in each broker group."""

    def __init__(self, run: Run, mq: trmq.Client, keepers: Sequence[Keeper]) -> None:
        self._run = run
        self._admin = mq.admin
        self._keepers = keepers
        self._changes = count()
        self._shortened: list[str] = []

    async def create(self) -> None:
        await self._set(PURGED, {RESERVE_TIME: "100"}, 360_000)
        await self._set(UNREAD, {UNTIL_READ: READER}, 0)
        await self._set_time(AGED)
        for topic in SHORTENED:
            await self._admin.create_topic(topic, queues=1)

    async def _set(self, topic: str, attributes: dict[str, str], kept_s: float) -> None:
        await self._admin.create_topic(topic, queues=1, attributes=attributes)
        for keeper in self._keepers:
            log_start = max((keeper.servers.serving[master].store.min_phy for master in keeper.servers.masters()), default=0)
            self._run.note(RuleSet(trio.current_time(), keeper.share(topic), kept_s, until_read=topic == UNREAD, log_start=log_start))

    async def _set_time(self, topic: str) -> None:
        """Each time is a little longer than the last, so the master takes a step."""
        await self._set(topic, {RESERVE_TIME: f"{(AGED_S + 0.1 + next(self._changes) / 100) / 3600:.9f}"}, AGED_S)

    async def purge(self) -> None:
        run = self._run
        is_confirmed = False
        for keeper in self._keepers:
            run.note(PurgeBegan(trio.current_time(), keeper.share(PURGED)))
        try:
            await self._admin.purge_topic(PURGED)
            is_confirmed = True
        except trmq.TrmqError as error:
            if not getattr(error, "definite", True):  # the request may still be on its way
                await until(lambda: not run.striking, 2 * HEALS_S)
        for keeper in self._keepers:
            run.note(PurgeEnded(trio.current_time(), keeper.share(PURGED), is_confirmed))

    async def keep_purging(self) -> None:
        while self._run.striking:
            await self.purge()
            await self._run.pace(self._run.rng.expovariate(1))

    async def shorten(self) -> None:
        await self._run.stage.began.wait()
        for topic in SHORTENED:
            await trio.sleep(self._run.rng.uniform(1, 4) if self._run.striking else 0)
            with suppress(trmq.TrmqError):
                await self._set_time(topic)
                self._shortened.append(topic)

    async def settle(self) -> None:
        """Let the messages of `AGED` expire, but for a new one, and list all topics at all brokers. The cluster must be whole."""
        await trio.sleep(AGED_S + 2)
        for keeper in self._keepers:
            await keeper.send(AGED, 10)
        await self._run.insist(partial(self._set_time, AGED))
        await trio.sleep(LOOK_S)
        for keeper in self._keepers:
            await keeper.look_everywhere((*TOPICS, *self._shortened))


async def story(run: Run) -> None:
    ids = count()
    keepers = [Keeper(run, servers, ids) for servers in run.groups]
    operator = Operator(run, await run.connect_operator(), keepers)
    await operator.create()
    for keeper in keepers:
        for topic in (UNREAD, *TOPICS * 4, *SHORTENED):
            await keeper.send(topic, 1500 if topic in TOPICS else 10)
    await operator.purge()
    await operator.settle()
    start = max(broker.store.min_phy for broker in run.servers.serving.values())
    async with trio.open_nursery() as nursery:
        for keeper in keepers:
            await keeper.read(32)
            nursery.start_soon(keeper.work)
        nursery.start_soon(keepers[0].work)
        nursery.start_soon(operator.keep_purging)
        nursery.start_soon(operator.shorten)
        await run.strike()
    run.sometimes["a file went during the faults"] += any(broker.store.min_phy > start for broker in run.servers.serving.values())
    for keeper in keepers:
        await keeper.send(PURGED, 1500)
        await keeper.read(1000)
        for _ in range(6):
            await keeper.send(UNREAD, 1500)
    await operator.settle()


FEATURE = Feature(story, page=topic_retention, config_alone=CONFIG)
