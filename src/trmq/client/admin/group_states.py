"""`GroupStates`: asks each broker group for the state of consumer groups.

trmq's broker gives the state in one answer. For Apache's broker and earlier releases, a partial state is built from several answers.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from trmq.client.core.broker_groups import BrokerGroups, GroupAddresses
from trmq.client.core.parallel import ask_each
from trmq.errors import RemoteProtocolError, RemoteRefused, TrmqError
from trmq.message import MessageQueue
from trmq.wire import fastjson
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.client import SubscriptionData
from trmq.wire.codes import RequestCode, ResponseCode, is_denied
from trmq.wire.group_state import UNKNOWN, GroupState, GroupStatePage, MemberState, QueueState, TopicState, wishes_of
from trmq.wire.names import dlq_topic

ANSWER_S = 10.0
MEMBERS_ASKED_MAX = 64
"""At Apache's broker, a larger group's members are not asked for their queues."""
NOTHING = (
    ResponseCode.SYSTEM_ERROR,
    ResponseCode.TOPIC_NOT_EXIST,
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    ResponseCode.CONSUMER_NOT_ONLINE,
)
"""How Apache's broker says that it knows nothing of a group or topic."""


class GroupStates:
    """Asks the one broker group `broker` for the states of consumer groups."""

    def __init__(self, groups: BrokerGroups, broker: str, addresses: GroupAddresses) -> None:
        self._groups = groups
        self._broker = broker
        self._addresses = addresses

    async def of_all(self) -> list[GroupState] | None:
        """The states of all consumer groups, fetched page by page. They list only the queues with a lag.

        None if the broker, or the user's rights, allow only one group at a time.
        """
        found: list[GroupState] = []
        while True:
            try:
                body = await self._ask(RequestCode.TRMQ_GET_GROUP_STATES, {"after": found[-1].group if found else ""})
            except RemoteRefused as error:
                if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED or is_denied(error.code, error.remark):
                    return None
                raise
            page = decode_body(body, GroupStatePage)
            found += page.groups
            if not (page.has_more and page.groups):
                return found

    async def of_group(self, group: str, topic: str | None = None, *, asks_members: bool = True) -> GroupState | None:
        """The state of one consumer group, in one topic or in all. None if trmq's broker does not know the group.

        `asks_members`: for a partial state, also ask each member for its queues and filters.
        """
        fields = {"consumerGroup": group} | ({} if topic is None else {"topic": topic})
        try:
            return decode_body(await self._ask(RequestCode.TRMQ_GET_GROUP_STATE, fields), GroupState)
        except RemoteRefused as error:
            if error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                return None
            # A broker with access control refuses a request that it does not know as one without permission.
            if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED and not is_denied(error.code, error.remark):
                raise
        state = GroupState(group, self._broker, is_partial=True)
        await self._add_progress(state, fields)
        await self._add_members(state)
        if asks_members and 0 < state.member_count <= MEMBERS_ASKED_MAX and not state.pops:
            await self._add_what_members_tell(state)
        with suppress(RemoteRefused):  # a user may lack the right to this topic
            queues = (await self._json(RequestCode.GET_TOPIC_STATS_INFO, {"topic": dlq_topic(group)})).get("offsetTable") or {}
            state.dead_letters = sum(int(one["maxOffset"]) - int(one["minOffset"]) for one in queues.values())
        return state

    async def _ask(self, code: int, fields: Mapping[str, str]) -> bytes:
        return (await self._groups.ask({self._broker: self._addresses}, code, fields, timeout=ANSWER_S))[self._broker].body

    async def _json(self, code: int, fields: Mapping[str, str]) -> dict[str, Any]:
        """Send a request, and parse its answer. Empty if the broker knows nothing of the group or topic."""
        answers = await self._groups.ask({self._broker: self._addresses}, code, fields, timeout=ANSWER_S, nothing=NOTHING)
        return fastjson.loads(answers[self._broker].body) if answers else {}

    async def _add_progress(self, state: GroupState, fields: Mapping[str, str]) -> None:
        """Fill in the group's offsets and lag for each queue."""
        topics: dict[str, TopicState] = {}
        for queue, stats in sorted(((await self._json(RequestCode.GET_CONSUME_STATS, fields)).get("offsetTable") or {}).items()):
            end = int(stats["brokerOffset"])
            offset = int(stats["consumerOffset"])
            fetched = min(end, max(offset, int(stats.get("pullOffset") or 0)))
            last_ms = int(stats.get("lastTimestamp") or 0)
            topic = topics.setdefault(queue.topic, TopicState(queue.topic, 0))
            topic.queue_count += 1
            age_ms = UNKNOWN if offset < end else 0
            topic.queues.append(QueueState(queue.queue_id, end, offset, max(0, fetched - offset), end - fetched, age_ms, last_ms=last_ms))
        state.topics = list(topics.values())
        for topic in state.topics:
            if lagging := {queue.queue_id: queue for queue in topic.queues if queue.lag}:
                with suppress(RemoteRefused):
                    await self._add_ages(state.group, topic.topic, lagging)

    async def _add_ages(self, group: str, topic: str, lagging: Mapping[int, QueueState]) -> None:
        """Fill in the age of the oldest unconsumed message of each lagging queue."""
        answer = await self._json(RequestCode.QUERY_CONSUME_TIME_SPAN, {"group": group, "topic": topic})
        for span in answer.get("consumeTimeSpanSet") or ():
            place = span["messageQueue"]
            delay_ms = int(span.get("delayTime") or 0)
            queue = lagging.get(place.queue_id if isinstance(place, MessageQueue) else place["queueId"])
            # If the oldest messages have expired, Apache's delay is the time since 1970. The age stays unknown then.
            if queue is not None and 0 < delay_ms < int(span.get("minTimeStamp") or 0):
                queue.age_ms = delay_ms

    async def _add_members(self, state: GroupState) -> None:
        answer = await self._json(RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": state.group})
        members = {str(one["clientId"]): one for one in answer.get("connectionSet") or ()}
        state.members = [MemberState(name, str(one.get("clientAddr")), str(one.get("language"))) for name, one in sorted(members.items())]
        state.member_count = len(members)
        state.pops = answer.get("consumeType") == "CONSUME_POP"
        state.broadcasts = answer.get("messageModel") == "BROADCASTING"

    async def _add_what_members_tell(self, state: GroupState) -> None:
        """Ask each member, through the broker, for its queues and filters. Fill in the queues' owners and the members' filters."""

        async def running_info(client_id: str) -> dict[str, Any]:
            fields = {"consumerGroup": state.group, "clientId": client_id, "jstackEnable": "false"}
            found = fastjson.loads(await self._ask(RequestCode.GET_CONSUMER_RUNNING_INFO, fields))
            if not isinstance(found, dict) or not isinstance(found.get("mqTable") or {}, dict):
                raise RemoteProtocolError(
                    f"the running info of consumer {client_id} is malformed: it has no table of queues (mqTable)", ResponseCode.SYSTEM_ERROR
                )
            return found

        told, failures = await ask_each([member.client_id for member in state.members], running_info)
        queues = {MessageQueue(topic.topic, self._broker, one.queue_id): one for topic in state.topics for one in topic.queues}
        state.members_told_queues = not failures and any(info.get("mqTable") for info in told.values())
        for member in state.members:
            info = told.get(member.client_id, {})
            for queue in queues.keys() & (info.get("mqTable") or {}).keys():
                queues[queue].owner = member.client_id
            with suppress(TrmqError):  # a client's own answer may have any form
                subscriptions = decode_body(fastjson.dumps(info.get("subscriptionSet") or [], quoted_keys=True), list[SubscriptionData])
                member.filters, member.digest = wishes_of(subscriptions)
