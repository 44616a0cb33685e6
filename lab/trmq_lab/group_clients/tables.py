"""An operator who changes a topic, a group and two offsets at the master, and reads them at each new master."""

from __future__ import annotations

import trio

from trmq.broker.service import Broker
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.admin import CreateTopic, DeleteTopic, GetSubscriptionGroupConfig, GetTopicConfig
from trmq.wire.headers.pull import QueryConsumerOffset, ResetConsumerClientOffset, UpdateConsumerOffset
from trmq_lab.clients import TOPIC
from trmq_lab.group_clients.clients import Clients
from trmq_lab.testbed.servers import Servers
from trmq_specs.history import EntryChanged, EntryRead

ENTRIES = ("topic", "group", "commit", "reset")
"""The queue count of a topic (0: it is deleted), the retries of a group, a committed offset, and an offset that was reset."""
NAME = "changing"
GROUPS = {"commit": "TOOLS_CONSUMER", "reset": "SELF_TEST_C_GROUP"}
"""Every broker has them."""


def _queue_end(broker: Broker) -> int:
    queue = broker.store.queue(TOPIC, 0)
    return 0 if queue is None else queue.max_offset


def _vouched_end(broker: Broker) -> int:
    """The end of the queue, or the offset from which a consumer may have read another master's messages."""
    queue = broker.store.queue(TOPIC, 0)
    if queue is None or not (losses := broker.divergences.losses):
        return _queue_end(broker)
    return queue.find(min(loss.at for loss in losses))


class Operator:
    """It makes one change at a time."""

    def __init__(self, servers: Servers, clients: Clients) -> None:
        self._servers = servers
        self._clients = clients
        self._rng = servers.world.rng("operator")

    async def change(self, node: str, entry: str, value: int) -> None:
        began = trio.current_time()
        events = self._servers.events
        events += [EntryChanged(entry, one, False, began, began) for one in self._may_store(node, entry, value)]
        answer = await self._ask_to_change(node, entry, value)
        if answer is not None and answer.code == ResponseCode.SUCCESS:
            events.append(EntryChanged(entry, value, True, began, trio.current_time()))

    def _may_store(self, node: str, entry: str, value: int) -> range:
        """A slave lowers a commit to the last offset that it can vouch for, which may grow while the request is on its way."""
        broker = self._servers.serving.get(node)
        lowest = value
        if entry == "commit" and broker is not None and broker.is_slave:
            lowest = min(value, _vouched_end(broker))
        return range(lowest, value + 1)

    async def _ask_to_change(self, node: str, entry: str, value: int) -> Command | None:
        ask = self._clients.ask
        if entry == "topic" and not value:
            return await ask(node, RequestCode.DELETE_TOPIC_IN_BROKER, DeleteTopic(NAME))
        if entry == "topic":
            return await ask(node, RequestCode.UPDATE_AND_CREATE_TOPIC, CreateTopic(NAME, "TBW102", value, value, 6, "SINGLE_TAG", False))
        if entry == "group":
            body = encode_body(SubscriptionGroupConfig(NAME, retry_max_times=value))
            return await ask(node, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, body)
        if entry == "commit":
            return await ask(node, RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset(GROUPS[entry], TOPIC, 0, value))
        fields = ResetConsumerClientOffset(TOPIC, GROUPS[entry], 0, True, 0, value)
        return await ask(node, RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)

    async def read(self, node: str, entry: str) -> bool:
        """Returns whether the broker answered as a master."""
        began = trio.current_time()
        epoch = self._epoch(node)
        value = await self._ask_for(node, entry)
        if value is None or not epoch or epoch != self._epoch(node):
            return False
        self._servers.events.append(EntryRead(entry, value, node, epoch, began, trio.current_time()))
        return True

    async def _ask_for(self, node: str, entry: str) -> int | None:
        """An offset that the broker lacks counts as -1."""
        ask = self._clients.ask
        if entry == "topic":
            answer = await ask(node, RequestCode.GET_TOPIC_CONFIG, GetTopicConfig(NAME))
        elif entry == "group":
            answer = await ask(node, RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, GetSubscriptionGroupConfig(NAME))
        else:
            answer = await ask(node, RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset(GROUPS[entry], TOPIC, 0, False))
        if answer is None or answer.code != ResponseCode.SUCCESS:
            return {ResponseCode.TOPIC_NOT_EXIST.value: 0, ResponseCode.QUERY_NOT_FOUND.value: -1}.get(answer.code if answer else 0)
        if entry == "topic":
            return decode_body(answer.body, TopicConfig).read_queue_nums
        return decode_body(answer.body, SubscriptionGroupConfig).retry_max_times if entry == "group" else int(answer.ext["offset"])

    def _epoch(self, node: str) -> int:
        """0 unless the broker serves as a master."""
        broker = self._servers.serving.get(node)
        return 0 if broker is None or broker.failover is None or broker.is_slave else broker.failover.serving.epoch

    async def keep_changing(self) -> None:
        """Change entries while the clients send. Read all entries in each epoch before the first change."""
        servers = self._servers
        rng = self._rng
        checked = 0
        while True:
            await trio.sleep(rng.choice((0.02, 0.1, 0.4)))
            for node in servers.masters()[:1]:
                if (epoch := self._epoch(node)) != checked:
                    checked = epoch if all([await self.read(node, entry) for entry in ENTRIES]) else 0
                elif self._clients.sending:
                    entry = rng.choice(ENTRIES)
                    value = rng.randint(0, {"topic": 4, "group": 15}.get(entry, _queue_end(servers.serving[node])))
                    await self.change(node if rng.random() < 0.9 else rng.choice(servers.brokers), entry, value)
