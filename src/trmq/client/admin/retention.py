"""Purges a topic, and tells what a shorter retention would hide."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_together
from trmq.errors import RemoteRefused, TrmqError
from trmq.wire.codes import RequestCode, is_unknown_request
from trmq.wire.retention import EndSubscriptionResponse, PurgeTopicResponse

from .results import QueueStats

PURGE_S = 15.0
"""A master waits for its disk and its slaves."""


async def purge(instance: Instance, topic: str, masters: Mapping[str, str]) -> int:
    """Purge the topic in each broker group, and return the number of purged messages.

    `masters` has the address of each broker group. An error names the groups that were purged before it.
    """
    messages = 0
    done = list[str]()
    for name, address in sorted(masters.items()):
        try:
            answer = await instance.ask(address, RequestCode.TRMQ_PURGE_TOPIC, {"topic": topic}, timeout=PURGE_S)
        except TrmqError as error:
            so_far = f"; only {', '.join(done)} purged {topic}" if done else ""
            if isinstance(error, RemoteRefused) and is_unknown_request(error.code, error.remark):
                remedy = "reset its consumer groups to the end, or delete it"
                problem = f"broker group {name} runs Apache RocketMQ or an older trmq, which cannot purge a topic: {remedy}{so_far}"
                raise RemoteRefused(error.code, problem) from None
            error.args = (f"{error}{so_far}",)
            raise
        messages += answer.header(PurgeTopicResponse).messages
        done.append(name)
    return messages


async def end_subscription(instance: Instance, group: str, topic: str, masters: Mapping[str, str]) -> bool:
    """Remove the group from the topic in each broker group. Returns whether any of them knew it there."""
    known = False
    for name, address in sorted(masters.items()):
        fields = {"consumerGroup": group, "topic": topic}
        try:
            answer = await instance.ask(address, RequestCode.TRMQ_END_SUBSCRIPTION, fields, timeout=PURGE_S)
        except RemoteRefused as error:
            if not is_unknown_request(error.code, error.remark):
                raise
            problem = f"broker group {name} runs Apache RocketMQ or an older trmq, which keeps no message for a consumer group"
            raise RemoteRefused(error.code, f"{problem}: nothing needs to be released there") from None
        known |= answer.header(EndSubscriptionResponse).has_subscribed
    return known


async def count_before(instance: Instance, queues: Sequence[QueueStats], ms: int, master: str | None = None) -> int:
    """How many messages of these queues were stored before `ms`. With the address of their `master`, it needs no name server."""

    async def count(stats: QueueStats) -> int:
        queue = stats.queue
        fields = {"topic": queue.topic, "queueId": str(queue.queue_id), "bname": queue.broker_name, "timestamp": str(max(0, ms))}
        code = RequestCode.SEARCH_OFFSET_BY_TIMESTAMP
        answer = await (instance.ask(master, code, fields) if master else instance.ask_group(queue.topic, queue.broker_name, code, fields))
        return max(0, int(answer.ext["offset"]) - stats.min_offset)

    return sum(await ask_together([stats for stats in queues if stats.min_offset < stats.max_offset], count))
