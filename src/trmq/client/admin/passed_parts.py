"""Finds the parts of a static topic that a consumer group has left behind.

A commit reaches only the part that contains the offset. An older part keeps the last commit that it got, so its broker reports a lag
although the group will never read there again. Only the leader of the logical queue knows where the group stands.
"""

from __future__ import annotations

from itertools import pairwise

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER
from trmq.errors import RemoteRefused, RouteNotFound
from trmq.message import MessageQueue
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.mapping import Part
from trmq.wire.bodies.route import TopicConfigAndQueueMapping
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import OffsetResponse


async def passed_parts(instance: Instance, group: str, topic: str) -> set[MessageQueue]:
    """Return the physical queues of `topic` that lie wholly before the group's offset.

    The set is empty for an ordinary topic. It is also empty if a leader cannot tell, so that no real lag is hidden.
    """
    passed: set[MessageQueue] = set()
    try:
        await instance.refresh(topic)
        route = await instance.route(topic)
        for leader, address in route.masters().items():
            if leader not in route.leaders.values():
                continue
            for queue_id, parts in (await _remapped_queues(instance, address, topic)).items():
                offset = await _logical_offset(instance, address, group, topic, queue_id)
                for part, next_part in pairwise(parts):
                    if 0 <= next_part.logic_offset <= offset:  # it is -1 during a remapping
                        passed.add(MessageQueue(topic, part.bname, part.queue_id))
    except (RemoteRefused, RouteNotFound, *NO_ANSWER):
        return set()
    return passed


async def _remapped_queues(instance: Instance, address: str, topic: str) -> dict[int, list[Part]]:
    """Return the parts of each logical queue that this master leads and that has more than one part."""
    answer = await instance.ask(address, RequestCode.GET_TOPIC_CONFIG, {"topic": topic, "lo": "true"})
    mapping = decode_body(answer.body, TopicConfigAndQueueMapping).mapping_detail
    if mapping is None:
        return {}
    return {queue_id: mapping.hosted_queues[queue_id] for queue_id in mapping.led() if len(mapping.hosted_queues[queue_id]) > 1}


async def _logical_offset(instance: Instance, address: str, group: str, topic: str, queue_id: int) -> int:
    """Return the group's committed offset in a logical queue, or -1 if it has none."""
    fields = {"consumerGroup": group, "topic": topic, "queueId": str(queue_id), "setZeroIfNotFound": "false"}
    try:
        answer = await instance.ask(address, RequestCode.QUERY_CONSUMER_OFFSET, fields)
    except RemoteRefused as error:
        if error.code == ResponseCode.QUERY_NOT_FOUND:
            return -1
        raise
    return answer.header(OffsetResponse).offset
