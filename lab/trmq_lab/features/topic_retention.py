"""Retention of one topic: the brokers' own time is 0, so only the rules of three topics keep a file.

An operator purges one topic, the second has a time of some seconds, and a slow group reads the third.
"""

from __future__ import annotations

from itertools import count
from typing import Any

import trio
from msgspec.structs import replace

from trmq.common.record import decode_records
from trmq.message import KEYS, encode_properties
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.admin import CreateTopic
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PullMessage, QueryMessage, UpdateConsumerOffset
from trmq.wire.retention import PurgeTopic
from trmq_lab.elections.clients import SEND
from trmq_lab.elections.servers import until
from trmq_lab.features.play import Feature, Run
from trmq_specs.elections import HEALS_S
from trmq_specs.features import topic_retention
from trmq_specs.features.topic_retention import LOOK_S, KeptRead, KeptSent, PurgeBegan, PurgeEnded, RuleSet, TopicListed

PURGED, AGED, UNREAD = TOPICS = "Purged", "Aged", "Unread"
READER, KEY, AGED_S = "reader", "k", 12
CONFIG: dict[str, Any] = {"file_reserved_time": 0, "delete_when": ";".join(map(str, range(24))), "clean_resource_interval": 1000}


class Keeper:
    """The steps of an application and its operator. They ask only the newest master, because a deposed one knows no later purge."""

    def __init__(self, run: Run) -> None:
        self._run, self._ids, self._changes = run, count(), count()
        self._epoch = 0
        self._purging = trio.Lock()

    def _master(self) -> str | None:
        servers = self._run.servers
        for name in servers.masters()[:1]:
            if (failover := servers.serving[name].failover) is not None:
                if failover.serving.epoch < self._epoch:
                    return None
                self._epoch = failover.serving.epoch
            return name
        return None

    async def create(self) -> None:
        await self._set(PURGED, "+reserve.time=100", 360_000)
        await self._set(UNREAD, f"+reserve.until.read={READER}", 0)
        await self._set_time()
        await trio.sleep(1)

    async def _set(self, topic: str, attributes: str, kept_s: float) -> None:
        fields = CreateTopic(topic, "TBW102", 1, 1, 6, "SINGLE_TAG", False, attributes=attributes)
        answer = await self._run.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
        while answer is None or answer.code != ResponseCode.SUCCESS:
            await trio.sleep(0.5)
            answer = await self._run.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
        self._run.note(RuleSet(trio.current_time(), topic, kept_s, until_read=topic == UNREAD))

    async def _set_time(self) -> None:
        """Each time is a little longer than the last, so the master takes a step."""
        await self._set(AGED, f"+reserve.time={(AGED_S + 0.1 + next(self._changes) / 100) / 3600:.9f}", AGED_S)

    async def send(self, topic: str, size: int) -> None:
        id, began, master = next(self._ids), trio.current_time(), self._master()
        if master is not None:
            fields = replace(SEND, topic=topic, properties=encode_properties({KEYS: KEY}).decode())
            answer = await self._run.clients.ask(master, RequestCode.SEND_MESSAGE_V2, fields, (b"%d" % id).ljust(size))
            if answer is not None and answer.code == ResponseCode.SUCCESS:
                self._run.note(KeptSent(began, trio.current_time(), id, topic, int(answer.ext["queueOffset"])))

    async def purge(self, topic: str) -> None:
        run = self._run
        async with self._purging:
            if (master := self._master()) is None:
                return
            broker = run.servers.serving[master]
            run.note(PurgeBegan(trio.current_time(), topic))
            answer = await run.clients.ask(master, RequestCode.TRMQ_PURGE_TOPIC, PurgeTopic(topic))
            if answer is None:  # the request may still be on its way
                await until(lambda: run.servers.serving.get(master) is not broker or broker.is_slave, HEALS_S)
            run.note(PurgeEnded(trio.current_time(), topic, answer is not None and answer.code == ResponseCode.SUCCESS))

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
        offset = self._run.servers.serving[master].offsets.query(READER, UNREAD, 0) or 0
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
        began, offset, ids = trio.current_time(), 0, set[int]()
        if (asked := node or self._master()) is None:
            return
        while (found := await self._pull(asked, topic, offset)) is not None and (found[1] or offset < found[0]):
            ids.update(id for _, id in found[1])
            offset = found[1][-1][0] + 1 if found[1] else found[0]
        answer = await self._run.clients.ask(asked, RequestCode.QUERY_MESSAGE, QueryMessage(topic, KEY, 64, 0, 1 << 62))
        ids.update(int(one.body) for one in decode_records(b"" if answer is None else answer.body))
        if found is not None:
            self._run.note(TopicListed(began, trio.current_time(), asked, topic, found[0], frozenset(ids), settled=node is not None))

    async def settle(self) -> None:
        """Let the messages of `AGED` expire, but for a new one, and list all topics at all brokers. The group must be whole."""
        async with self._purging:
            await trio.sleep(AGED_S + 2)
            await self.send(AGED, 10)
            await self._set_time()
            await trio.sleep(LOOK_S)
            master = self._master()
            for node in sorted(self._run.servers.brokers, key=lambda node: node != master):
                for topic in TOPICS:
                    await self.look(topic, node)


async def work(run: Run, keeper: Keeper) -> None:
    rng = run.rng
    while run.striking:
        await trio.sleep(rng.random() * 0.2)
        dice = rng.random()
        if dice < 0.6:
            await keeper.send(rng.choice(TOPICS), rng.choice((10, 1500)))
        elif dice < 0.85:
            await keeper.look(rng.choice(TOPICS))
        elif dice < 0.93:
            await keeper.purge(PURGED)
        else:
            await keeper.read(rng.choice((1, 4)))


async def story(run: Run) -> None:
    keeper = Keeper(run)
    await keeper.create()
    for topic in (UNREAD, *TOPICS * 4):
        await keeper.send(topic, 1500)
    await keeper.purge(PURGED)
    await keeper.settle()
    await keeper.read(32)
    start = max(broker.store.min_phy for broker in run.servers.serving.values())
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(work, run, keeper)
        await trio.sleep(1)
        await run.strike()
    run.sometimes["a file went during the faults"] += any(broker.store.min_phy > start for broker in run.servers.serving.values())
    await keeper.send(PURGED, 1500)
    await keeper.read(1000)
    for _ in range(6):
        await keeper.send(UNREAD, 1500)
    await keeper.settle()


FEATURE = Feature(story, page=topic_retention, config=CONFIG)
