"""`OffsetReset`: moves a consumer group to a time in every queue of a topic, or to given offsets."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

import attrs

from trmq.client.core.abilities import STOP_THEM, Abilities, Need
from trmq.client.core.broker_groups import without_master
from trmq.client.core.calls import offset_of
from trmq.client.core.instance import Instance
from trmq.client.core.routes import MASTER, TopicRoute
from trmq.client.core.unsupported import Unsupported
from trmq.client.fetch.offsets import BrokerOffsets
from trmq.errors import ConnectionLost, RemoteRefused
from trmq.message import MessageQueue
from trmq.wire import fastjson
from trmq.wire.codes import VERSION_RESET_IN_BROKER, VERSION_RESET_SAVES_NEW_GROUP, RequestCode, ResponseCode, is_denied

from .tables import BrokerTables

BEYOND_EACH_QUEUE = 1 << 62
OUT_OF_RANGE = "not in consume queue range"
"""How Apache's broker refuses a reset to such an offset. Source: `AdminBrokerProcessor#resetOffsetInner`."""
NO_OFFSET = "THe consumer group"
"""How a broker that leaves a reset to the consumers refuses it, if the group lacks an offset. The spelling is Apache's."""


@contextmanager
def _if_allowed() -> Iterator[None]:
    """Leave the block without an error if access control refuses a request."""
    try:
        yield
    except RemoteRefused as error:
        if not is_denied(error.code, error.remark):
            raise


@attrs.frozen
class OffsetReset:
    """One reset of a consumer group in the topic of `route`.

    `ms` is the time, or -1 for the end. Without `force`, queues only move back.
    """

    instance: Instance
    group: str
    route: TopicRoute
    ms: int
    force: bool

    async def run(self, masters: list[str]) -> dict[MessageQueue, int]:
        """Move the group to the time `ms` at these masters, and return the new offsets.

        A broker moves the group, or tells its running consumers. Where it does neither, this client stores the offsets.
        """
        abilities = self.instance.feature(Abilities)
        older = [address for address in masters if await abilities.leaves_reset_to_consumers(address)]
        unread = [address for address in older if not await self._has_consumers_to_tell(address)]
        moved: dict[MessageQueue, int] = {}
        offsets = BrokerOffsets(self.instance, self.group)
        queues = list(self.route.subscribe)
        asked = [(address, -1) for address in masters]
        # Brokers that reset offsets themselves ignore isForce. So ask only for the queues that would move back, one by one.
        if not self.force:
            queues = [queue for queue in queues if await self._offset_at(queue) < (await offsets.read(queue) or 0)]
            asked = [(self.route.brokers[queue.broker_name][MASTER], queue.queue_id) for queue in queues]
            asked = list(dict.fromkeys((address, -1 if address in older else queue_id) for address, queue_id in asked))
        else:
            for address in masters:
                if address not in older:
                    await self._prepare(address, dict.fromkeys(self._at(address, queues)))
        for address, queue_id in asked:
            if address in unread:
                await self._tell_unlisted(address)
            else:
                moved |= await self._reset_at(address, queue_id)
        done = {queue.broker_name for queue in moved}
        rest = {queue: await self._offset_at(queue) for queue in queues if queue.broker_name not in done}
        for queue, offset in rest.items():
            await self._store(queue, offset)
        return moved | rest

    async def move(self, offsets: Mapping[MessageQueue, int]) -> None:
        """Move these queues to these offsets."""
        masters = {queue: self.route.brokers[queue.broker_name][MASTER] for queue in offsets}
        addresses = list(dict.fromkeys(masters.values()))
        older = [address for address in addresses if await self._ignores_offsets(address)]
        for address in addresses:
            if address not in older:
                await self._prepare(address, {queue: offset for queue, offset in offsets.items() if masters[queue] == address})
        for queue, offset in offsets.items():
            if masters[queue] in older or not await self._reset_at(masters[queue], queue.queue_id, offset):
                await self._store(queue, offset)

    def _at(self, address: str, queues: Iterable[MessageQueue]) -> list[MessageQueue]:
        return [queue for queue in queues if self.route.address(queue.broker_name) == address]

    async def _has_consumers_to_tell(self, address: str) -> bool:
        """Whether the group's consumers read the topic, at a broker that leaves a reset to them. Raises if they would not all move.

        That broker reports a success also if they read only other topics. It tells only the offsets of the write queues, and only push
        consumers obey. Source: `Broker2Client#resetOffset`, `MQClientInstance#resetOffset`.
        """
        tables = BrokerTables(self.instance, address)
        consumers = await tables.connections(self.group)
        if not (consumers.client_ids and self.route.topic in consumers.topics):
            await self._require_group(tables)
            return False
        config = (await tables.topics()).topic_config_table.get(self.route.topic)
        if consumers.consume_type != "CONSUME_PASSIVELY":
            which = "consumers that pop, or pull by hand"
        elif config is not None and config.read_queue_nums > config.write_queue_nums:
            which = "consumers of a topic with more read queues than write queues"
        else:
            await self._require_offsets(tables, 0 if config is None else config.write_queue_nums, broadcasts=consumers.broadcasts)
            return True
        raise Unsupported(None, f"broker {address} cannot reset the offsets of running {which}: {STOP_THEM}")

    async def _require_offsets(self, tables: BrokerTables, queue_count: int, *, broadcasts: bool) -> None:
        """Raise unless the group has an offset in each queue. The broker would refuse the reset, when others may have moved already."""
        stored = (await tables.offsets()).get((self.route.topic, self.group), {})
        if stored.keys() >= set(range(queue_count)):
            return
        if broadcasts:
            raise Unsupported(
                None,
                f"the broadcasting consumers of group {self.group} keep their own offsets, which the broker cannot reset: "
                "call seek() in each consumer",
            )
        raise RemoteRefused(ResponseCode.SYSTEM_ERROR, self._lack_of_offsets(tables.address))

    def _lack_of_offsets(self, address: str) -> str:
        lack = f"group {self.group} has not committed an offset in each queue at broker {address}"
        return f"{lack}, which that broker needs to reset running consumers: wait for their commit, or {STOP_THEM}"

    async def _tell_unlisted(self, address: str) -> None:
        """Let the broker tell the consumers that it does not list for the topic, if there are any.

        It lists only the topics of the last heartbeat. During a deployment, other members may read this one, and would undo stored offsets.
        """
        try:
            await self._reset_at(address, -1)
        except RemoteRefused as error:
            if not (error.remark or "").startswith(NO_OFFSET):
                raise

    async def _require_group(self, tables: BrokerTables) -> None:
        """Raise unless the group exists. A commit would store offsets for a misspelt name too."""
        if await tables.group(self.group) is None:
            raise RemoteRefused(ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST, f"group {self.group} does not exist: create it first")

    async def _prepare(self, address: str, targets: Mapping[MessageQueue, int | None]) -> None:
        """Before a reset, store the targets of the queues in which the group has no offset. None means the offset at the time `ms`.

        Apache 5.1.0 to 5.3.1 would keep the reset of such a group only in memory, and ignores a commit after the reset.
        Source: `ConsumerOffsetManager#assignResetOffset`.
        """
        if not VERSION_RESET_IN_BROKER <= await self.instance.feature(Abilities).version(address) < VERSION_RESET_SAVES_NEW_GROUP:
            return
        offsets = BrokerOffsets(self.instance, self.group)
        # A user may have the right to reset, and no other.
        with _if_allowed():
            missing = {queue: target for queue, target in targets.items() if await offsets.read(queue) is None}
            # The broker may refuse the reset, for an unknown group or a lacking right, and yet take a commit.
            if not (missing and await self._checks_offsets(address)):
                return
            for queue, target in missing.items():
                await offsets.store(queue, await self._offset_at(queue) if target is None else target)

    async def _store(self, queue: MessageQueue, offset: int) -> None:
        """Store an offset in place of a reset. Raises `RemoteRefused` if the broker has another one afterwards.

        Apache's broker confirms a commit that it ignores, while no consumer has fetched an earlier reset.
        """
        offsets = BrokerOffsets(self.instance, self.group)
        await offsets.store(queue, offset)
        if (found := await offsets.read(queue)) != offset:
            place = f"queue {queue.queue_id} of topic {queue.topic} at broker {queue.broker_name}"
            cause = "a consumer has just started, or none has run since an earlier reset"
            remedy = "let a consumer run, stop it, and reset the group again"
            text = f"group {self.group} has the offset {found} instead of {offset} in {place}, because {cause}: {remedy}"
            raise RemoteRefused(ResponseCode.SYSTEM_ERROR, text)

    async def _ignores_offsets(self, address: str) -> bool:
        """Whether this broker may ignore the offset in a reset, and move the group to the end of all queues.

        Apache's does so without useServerSideResetOffset. There the offsets can only be stored, while no consumer runs. So this raises if
        the group has consumers, or does not exist.
        """
        abilities = self.instance.feature(Abilities)
        if (refusal := await abilities.refusal(Need.MOVE_ONLINE, address)) is None:
            return False
        if await abilities.hides_way_of_reset(address) and await self._checks_offsets(address):
            return False
        tables = BrokerTables(self.instance, address)
        await self._require_group(tables)
        if (await tables.connections(self.group)).client_ids:
            raise refusal
        return True

    async def _checks_offsets(self, address: str) -> bool:
        """Whether the broker refuses a reset to an impossible offset, which shows that it obeys offsets, and lets this user reset.

        The question skips no message. Another broker takes it for a move to the end without force, and so tells running consumers the
        offsets that they have committed. Source: `Broker2Client#resetOffset`.
        """
        # Broadcasting consumers commit nothing, so the broker's offsets could be ahead of theirs.
        with _if_allowed():
            if (await BrokerTables(self.instance, address).connections(self.group)).broadcasts:
                return False
        try:
            await attrs.evolve(self, ms=-1, force=False)._reset_at(address, 0, BEYOND_EACH_QUEUE)
        except RemoteRefused as error:
            return OUT_OF_RANGE in (error.remark or "")
        return False

    async def _reset_at(self, address: str, queue_id: int, offset: int = -1) -> dict[MessageQueue, int]:
        """Ask one broker to move the group, and return the new offsets. Empty if it refuses because the group is offline.

        A `queue_id` of -1 means all queues. An `offset` of -1 means the offset at the time `ms`.
        """
        fields = {
            "topic": self.route.topic,
            "group": self.group,
            "timestamp": str(self.ms),
            "isForce": "true" if self.force else "false",
            "queueId": str(queue_id),
            "offset": str(offset),
        }
        try:
            answer = await self.instance.ask(address, RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields, timeout=5.0)
        except RemoteRefused as error:
            if (error.remark or "").startswith(NO_OFFSET):
                error.args = (self._lack_of_offsets(address),)
            if error.code != ResponseCode.CONSUMER_NOT_ONLINE:
                raise
            return {}
        table = fastjson.loads(answer.body).get("offsetTable") if answer.body else None
        return {queue: int(offset) for queue, offset in (table or {}).items()}

    async def _offset_at(self, queue: MessageQueue) -> int:
        """The queue's offset at the time `ms`, as its master tells it."""
        address = self.route.address(queue.broker_name)
        if address is None:
            raise ConnectionLost(without_master([queue.broker_name]))
        fields = {"topic": queue.topic, "queueId": str(queue.queue_id), "bname": queue.broker_name}
        code = RequestCode.GET_MAX_OFFSET if self.ms < 0 else RequestCode.SEARCH_OFFSET_BY_TIMESTAMP
        return offset_of(await self.instance.ask(address, code, fields if self.ms < 0 else {**fields, "timestamp": str(self.ms)}), code)
