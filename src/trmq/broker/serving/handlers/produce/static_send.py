"""Sends to a static topic: the leader stores the message in the queue's last part, and answers with logical numbers.

A logical queue is a sequence of *parts*, each a physical queue of one broker group. The group with the last part is the *leader*.

Source: `TopicQueueMappingManager#rewriteRequestForStaticTopic`, `SendMessageProcessor#rewriteResponseForStaticTopic`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial

import trio
from msgspec.structs import replace

from trmq.broker.base.commit.pending_acks import SendAnswer
from trmq.broker.services.cluster.routes import Routes
from trmq.broker.services.write.put_hooks import PutHooks
from trmq.broker.tables.mappings import led_parts
from trmq.broker.tables.topics import TopicTable
from trmq.errors import RemoteProtocolError
from trmq.host import WouldBlock
from trmq.message import DELAY, LITE_TOPIC, PRIORITY, decode_properties
from trmq.remoting import Answer, HandlerSteps
from trmq.wire.bodies.mapping import Part, QueueMapping
from trmq.wire.codes import ResponseCode
from trmq.wire.headers.send import SendMessage

LOOK_AGAIN_S = 0.02


def send_logical(
    topics: TopicTable,
    routes: Routes,
    hooks: PutHooks,
    choose: Callable[[list[int]], int],
    header: SendMessage,
    send: Callable[[SendMessage], Answer],
) -> Answer:
    """Send to a logical queue. `send` stores the message in the physical queue that its header names, and `choose` picks at random."""
    mapping = topics.mappings[header.topic]
    number = header.queue_id
    text = header.properties or ""
    # This master is new, and the queue may have moved without its knowledge. Consumers would miss what it stores (`moved_queues`).
    if header.topic in routes.unchecked:
        if trio.current_time() < routes.sends_wait_until:  # a proxy repeats its open sends just after the promotion
            raise WouldBlock(partial(trio.sleep, LOOK_AGAIN_S))
        remark = f"this new master has not learned yet from the name servers and the other groups whether {header.topic} was remapped"
        raise RemoteProtocolError(f"{remark}: try again", ResponseCode.SERVICE_NOT_AVAILABLE)
    if number < 0:
        number = choose(list(mapping.led()) or [number])
    part = led_parts(mapping, number)[-1]
    refused = *hooks.properties, LITE_TOPIC, PRIORITY
    if any(name in text for name in refused):
        _check_properties(header.topic, decode_properties(text.encode()), refused)
    answer = send(replace(header, queue_id=part.queue_id))
    return _in_steps(topics, mapping, number, answer) if isinstance(answer, Generator) else _logical(mapping, number, part, answer)


def _check_properties(topic: str, properties: dict[str, str], refused: tuple[str, ...]) -> None:
    """Raise `RemoteProtocolError` if the message has one of the `refused` properties. A delay level of 0 is allowed.

    Such a message is stored later or in another physical queue. After a remapping, consumers may have left that queue for good.
    """
    for name in sorted(properties.keys() & refused):
        if (name, properties[name]) != (DELAY, "0"):
            what = "delayed, transactional, lite or priority messages"
            remark = f"the static topic {topic} accepts no {what} (property {name}): use an ordinary topic"
            raise RemoteProtocolError(remark, ResponseCode.MESSAGE_ILLEGAL)


def _in_steps(topics: TopicTable, mapping: QueueMapping, number: int, steps: HandlerSteps) -> HandlerSteps:
    """Run the steps of a large batch, and check before each that the queue has not moved. The batch is appended in its last step."""
    first = mapping.hosted_queues[number][-1]
    wait = None
    while True:
        yield wait
        mapping = topics.mappings.get(mapping.topic, mapping)
        if (part := led_parts(mapping, number)[-1]).gen != first.gen:
            raise RemoteProtocolError(f"queue {number} was remapped meanwhile: send again", ResponseCode.NOT_LEADER_FOR_QUEUE)
        try:
            wait = next(steps)
        except StopIteration as end:
            stored: SendAnswer = end.value
            _logical(mapping, number, part, stored)
            return stored


def _logical(mapping: QueueMapping, number: int, part: Part, stored: Answer) -> Answer:
    """Rewrite a send's answer with the logical queue id and offset. The offset is -1 while the part has no logical offsets."""
    if isinstance(stored, SendAnswer):
        if stored.queue_id != part.queue_id:  # a repeated send names the queue of its first try
            number, part = next(
                (one for one in mapping.own() if one[1].queue_id == stored.queue_id), (number, replace(part, logic_offset=-1))
            )
        stored.queue_id = number
        stored.queue_offset = -1 if part.logic_offset < 0 else part.logic_offset + stored.queue_offset
        stored.answer = stored.late(ResponseCode.SUCCESS)
    return stored
