"""Static and batch topics: an operator moves queues between two broker groups, and a producer sends inner batches.

Three groups consume both topics. One stays, one changes its consumer all the time, and one begins after the faults and has a tag filter.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, suppress
from itertools import count, islice
from typing import Any

import trio
from msgspec.structs import replace

import trmq
from trmq.broker.tables import mappings
from trmq.message import TAGS, UNIQ_KEY, MessageQueue, encode_properties
from trmq.wire.batch import encode_batch
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.mapping import Part, QueueMapping
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers import Header
from trmq.wire.headers.admin import CreateTopic
from trmq_lab.features.play import Feature, Run
from trmq_lab.group_clients.clients import SEND
from trmq_lab.testbed.servers import GROUP
from trmq_specs.features import special_topics
from trmq_specs.features.special_topics import GroupReturned, PlaceRead, PlaceTold

# `OTHER` names the second group.
STATIC = "Static"
BATCHES = "Batches"
OTHER = "b"

QUEUES = 2
MOVES = 4
PART_SIZE = 10_000
END_S = 60.0
KEYS: dict[str, Any] = {"max_message_size": 4000}
"""A mapping may have half of it."""


class Operator:
    """Takes the steps of `mqadmin`, and repeats each until it succeeds. A part's physical queue id is unique in the topic."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._epoch = 1
        self._parts = {number: [Part(GROUP, 0, QUEUES - 1 - number)] for number in range(QUEUES)}

    async def create(self) -> None:
        await self._insist(GROUP, RequestCode.UPDATE_AND_CREATE_TOPIC, _topic(BATCHES, 1, "+queue.type=BatchCQ"))
        await self._publish(GROUP, OTHER)

    async def move(self, number: int) -> None:
        parts = self._parts[number]
        self._epoch += 1
        old = parts[-1]
        new = Part(OTHER if old.bname == GROUP else GROUP, old.gen + 1, sum(map(len, self._parts.values())), -1)
        parts.append(new)
        await self._publish(new.bname, old.bname)
        self._parts[number] = _decided(parts)
        await self._publish(new.bname)

    async def _publish(self, *groups: str) -> None:
        for group in groups:
            mapping = QueueMapping(STATIC, group, total_queues=QUEUES, epoch=self._epoch, hosted_queues=self._parts)
            finished = replace(mapping, hosted_queues={number: _decided(parts) for number, parts in self._parts.items()})
            current = mapping, finished  # a broker finishes a move by itself if the operator is slow
            while True:
                await self._insist(group, RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC, _topic(STATIC, QUEUES + MOVES), encode_body(mapping))
                await trio.sleep(self._run.rng.random())
                if not self._run.plan.manual or all(self._saved(name) in current for name in self._run.bed.groups[group].brokers):
                    break  # a slave with an older mapping must not be promoted by hand

    def _saved(self, broker: str) -> QueueMapping | None:
        disk = self._run.servers.world.hosts[broker].next_disk
        if mappings.PATH not in disk.paths(durable=True):
            return None
        return decode_body(disk.peek(mappings.PATH, durable=True), mappings.MappingFile).topic_queue_mapping_info_map.get(STATIC)

    async def _insist(self, group: str, code: int, fields: Header, body: bytes = b"") -> None:
        run = self._run
        while True:
            answer = await run.ask(code, fields, body, group)
            if answer is not None and answer.code == ResponseCode.SUCCESS:
                return
            await trio.sleep(0.5)


def _decided(parts: list[Part]) -> list[Part]:
    return [replace(part, logic_offset=part.gen * PART_SIZE) for part in parts]


def _topic(name: str, queues: int, attributes: str | None = None) -> CreateTopic:
    return CreateTopic(name, "TBW102", queues, queues, 6, "SINGLE_TAG", False, attributes=attributes)


async def remap(run: Run, operator: Operator) -> None:
    await run.stage.began.wait()
    for _ in range(MOVES):
        await trio.sleep(run.rng.random() * 2)
        await operator.move(run.rng.choice((0, 0, 1)))
        run.sometimes["a queue moved between faults"] += run.striking


async def send_one(run: Run, producer: trmq.Producer, id: int, tag: str, queue: MessageQueue | None = None) -> None:
    topic = STATIC if queue is None else queue.topic
    sent = await producer.send(topic, str(id), tag=tag, queue=queue)
    if sent.status is trmq.SendStatus.SEND_OK:
        run.note(PlaceTold(trio.current_time(), id, tag, (topic, sent.queue.queue_id, sent.offset)))


async def send_singly(run: Run, mq: trmq.Client, ids: Iterator[int]) -> None:
    async with mq.producer() as producer:
        for id in ids:
            with suppress(trmq.TrmqError):
                await send_one(run, producer, id, run.rng.choice("xy"))
            await run.pace(run.rng.random() * 0.4)


async def send_last(run: Run, mq: trmq.Client, ids: Iterator[int]) -> None:
    """A group that has read these messages is at the end of each queue, and so behind those whose sends had no answer."""

    async def to_each_queue() -> None:
        for topic in STATIC, BATCHES:
            for queue in (await mq.admin.route(topic)).publish:
                await send_one(run, producer, next(ids), "x", queue)

    async with mq.producer() as producer:
        await run.insist(to_each_queue)


async def send_inner_batches(run: Run, ids: Iterator[int]) -> None:
    """As Java's producer does: the batch has an id of its own."""
    while run.striking:
        tags = {id: run.rng.choice("xy") for id in islice(ids, run.rng.choice((1, 3, 7)))}
        body = encode_batch([(0, b"%d" % id, encode_properties({UNIQ_KEY: f"M{id}", TAGS: tag})) for id, tag in tags.items()])
        header = replace(SEND, topic=BATCHES, properties=encode_properties({UNIQ_KEY: f"B{min(tags)}"}).decode())
        answer = await run.ask(RequestCode.SEND_BATCH_MESSAGE, header, body)
        if answer is not None and answer.code == ResponseCode.SUCCESS:
            for offset, (id, tag) in enumerate(tags.items(), int(answer.ext["queueOffset"])):
                run.note(PlaceTold(trio.current_time(), id, tag, (BATCHES, 0, offset)))
        await run.pace(run.rng.random())


def opened(mq: trmq.Client, group: str, tag: str | None = None) -> AbstractAsyncContextManager[trmq.Consumer]:
    return mq.consumer([STATIC, BATCHES], group=group, filter=tag or "*", from_where="first")


async def take(run: Run, consumer: trmq.Consumer, *, pause_s: float = 0.0) -> None:
    async for message in consumer:
        async with message:
            place = message.topic, message.queue.queue_id, message.offset
            run.note(PlaceRead(trio.current_time(), consumer.group, int(message.body), place))
        await trio.sleep(pause_s)


async def consume(run: Run, mq: trmq.Client, group: str, calm: trio.Event) -> None:
    """The slow consumers of "restless" leave in the middle of batches and of older parts."""
    tag = "x" if group == "latecomer" else None
    while group == "restless" and not calm.is_set():
        with suppress(trmq.TrmqError):
            async with opened(mq, group) as consumer:
                with trio.move_on_after(1 + run.rng.random() * 3):
                    await take(run, consumer, pause_s=0.2)
        await run.pace(0.1)
    if group == "latecomer":
        await calm.wait()
    async with opened(mq, group, tag) as consumer, trio.open_nursery() as nursery:
        nursery.start_soon(take, run, consumer)
        await calm.wait()
        await run.until_kept("P-SPT-1", [GroupReturned(trio.current_time(), group, tag)], END_S)
        nursery.cancel_scope.cancel()
    run.note(GroupReturned(trio.current_time(), group, tag))
    async with opened(mq, group, tag) as consumer:
        with trio.move_on_after(3):
            await take(run, consumer)


async def story(run: Run) -> None:
    operator = Operator(run)
    ids = count()
    calm = trio.Event()
    await operator.create()
    mq = await run.connect()
    sender = await run.connect("sender")
    async with trio.open_nursery() as consumers:
        for group in "staying", "restless", "latecomer":
            consumers.start_soon(consume, run, mq, group, calm)
        async with trio.open_nursery() as sending:
            sending.start_soon(send_singly, run, sender, ids)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_inner_batches, run, ids)
                nursery.start_soon(remap, run, operator)
                await trio.sleep(1)
                await run.strike()
            await trio.sleep(1)
            sending.cancel_scope.cancel()
        await send_last(run, sender, ids)
        calm.set()


FEATURE = Feature(story, page=special_topics, config=KEYS, groups_min=2)
