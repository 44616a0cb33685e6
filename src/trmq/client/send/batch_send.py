"""Sends several messages as one batch, and gives each its own `SendResult`.

The broker's answer names the first offset, and the others follow it. There is one exception: an election may cut a batch, and its retry
then stores the rest behind other messages. So the offsets of a batch that was repeated are looked up.

Source: ref:protocol#8.5.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_together
from trmq.client.values.messages import Message, Received, SendResult, decode_received
from trmq.errors import SendFailed, TrmqError
from trmq.message import WAIT, MessageQueue
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode

from .failover import SendTries
from .send_buffer import NO_WAIT
from .sender import Sender

UNKNOWN_OFFSET = -1


async def send_together(
    sender: Sender, parts: Sequence[Message], queue: MessageQueue | None, *, wait_for_rate: bool = True
) -> list[SendResult]:
    """Store `parts` in `queue` (None: in any one queue). They have the same topic and wait flag. Raises like `Sender.send`."""
    first = parts[0]
    body = encode_batch([(part.flag, part.body, part.properties.encode()) for part in parts])
    whole = Message(first.topic, body, first.unique_key, f"{WAIT}\x01{'false' if NO_WAIT in first.properties else 'true'}\x02")
    tries = SendTries(sender.retries, fixed_queue=queue is not None, retry_not_ok=sender.retry_not_ok)
    stored = await sender.send(whole, queue=queue, code=RequestCode.SEND_BATCH_MESSAGE, tries=tries, wait_for_rate=wait_for_rate)
    ids = stored.offset_message_id.split(",")
    if len(ids) != len(parts):
        raise SendFailed(f"the broker answered a batch of {len(parts)} messages with {len(ids)} ids", first.unique_key, unknown=True)
    offsets: Sequence[int] = range(stored.offset, stored.offset + len(parts))
    if stored.offset < 0:  # a static topic's queue is being remapped
        offsets = [UNKNOWN_OFFSET] * len(parts)
    elif tries.unknown or tries.avoid:
        offsets = await _checked(sender.instance, stored.queue, ids, offsets)
    return [SendResult(stored.status, part.unique_key, ids[at], stored.queue, offsets[at]) for at, part in enumerate(parts)]


async def _checked(instance: Instance, queue: MessageQueue, ids: Sequence[str], expected: Sequence[int]) -> Sequence[int]:
    """The offsets of the messages with these offset message ids. `UNKNOWN_OFFSET` where the broker does not tell it."""
    found = [expected[0], *[UNKNOWN_OFFSET] * (len(ids) - 1)]

    async def look_up(at: int) -> None:
        fields = {"topic": queue.topic, "offset": str(int(ids[at][-16:], 16))}
        answer = await instance.ask_group(queue.topic, queue.broker_name, RequestCode.VIEW_MESSAGE_BY_ID, fields)
        for message in decode_received(answer.body, queue, Received):
            found[at] = message.offset

    with suppress(TrmqError, ValueError):
        await look_up(len(ids) - 1)
        if found[-1] == expected[-1]:
            return expected
        await ask_together(range(1, len(ids) - 1), look_up)
    return found
