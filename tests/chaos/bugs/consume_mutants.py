"""Seeded bugs of consumption, in the client and in the broker."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import attrs
from msgspec.structs import replace

from support.patching import replace_handler, wrap
from support.seeded import Patch, bug
from trmq.broker.features.delay.delay_level import Level
from trmq.broker.features.delay.service import DelayService
from trmq.broker.features.pop import retries
from trmq.broker.membership.roles.master_role import MasterRole
from trmq.broker.services.clients.registry import Clients
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.handlers.consume import pull as pull_handler
from trmq.broker.serving.handlers.produce import sendback
from trmq.broker.serving.server.requests import REQUESTS
from trmq.broker.state.round import Round
from trmq.broker.tables import metadata
from trmq.broker.tables.locks import QueueLocks as BrokerLocks
from trmq.broker.tables.offsets import PATH, OffsetTable
from trmq.client.consume import rebalancer
from trmq.client.consume.assignment import Assignment
from trmq.client.consume.consumer import Consumer
from trmq.client.consume.queue_locks import QueueLocks
from trmq.client.consume.rebalancer import Rebalancer
from trmq.client.consume.redelivery import Redelivery
from trmq.client.consume.start_offsets import StartOffsets
from trmq.client.values.delivery import OPEN
from trmq.client.values.process_queue import ProcessQueue
from trmq.log.base import dispatch
from trmq.message import KEYS, ORIGIN_MESSAGE_ID, UNIQ_KEY
from trmq.route import rebalance
from trmq.wire import command as wire_command
from trmq.wire.codes import RequestCode, ResponseCode

# --- queue assignment


@bug("P-REB-1", stories=("shares",))
def allocation_depends_on_who_asks(patch: Patch) -> None:
    """Each member puts itself first."""

    def average(original: Any, queues: Sequence[Any], members: Sequence[str], me: str) -> Any:
        return original(queues, sorted(members, key=lambda member: (member != me, member)), me)

    wrap(patch, rebalance, "average", average)


@bug("P-REB-1", stories=("shares",))
def allocation_forgets_the_rest(patch: Patch) -> None:
    """The remainder of the queues is assigned to no member."""

    def average(queues: Sequence[Any], members: Sequence[str], me: str) -> Any:
        share, index = len(queues) // len(members), members.index(me)
        return list(queues[index * share : (index + 1) * share])

    patch.setattr(rebalance, "average", average)


@bug("P-REB-2", stories=("members_come_and_go",))
def nobody_looks_again(patch: Patch) -> None:
    patch.setattr(rebalancer, "REBALANCE", 1e9)
    patch.setattr(Assignment, "rebalance_soon", lambda self: None)


@bug("P-REB-2", stories=("members_come_and_go",))
def the_dead_stay_members(patch: Patch) -> None:
    patch.setattr(Clients, "drop", lambda self, conn, count_max: [])
    patch.setattr(Clients, "__contains__", lambda self, conn: False)


# --- consumer offsets


@bug("P-OFF-1", stories=("members_come_and_go",))
def commits_are_forgotten(patch: Patch) -> None:
    """A broker takes only a queue's first commit."""
    wrap(
        patch,
        OffsetTable,
        "commit",
        lambda original, self, group, topic, queue, offset, **options: (
            True if self.table.get(f"{topic}@{group}", {}).get(queue) else original(self, group, topic, queue, offset, **options)
        ),
    )


@bug("P-OFF-2", "P-ALO-2", stories=("handlers_fail", "members_come_and_go"))
def commits_max_instead_of_min(patch: Patch) -> None:
    patch.setattr(ProcessQueue, "commit_offset", property(lambda self: self.pull_offset))


@bug("P-OFF-2", "P-RTY-2", stories=("handlers_fail",))
def sendback_failure_passes_offset(patch: Patch) -> None:
    """A message whose send-back fails counts as consumed."""

    async def give_back(self: Redelivery, message: Any, delay_level: int) -> None:
        await self.send_back(message, delay_level) or await self.republish(message, delay_level)
        message.cache.finish(message)

    patch.setattr(Redelivery, "give_back", give_back)


@bug("P-OFF-3", stories=("brokers_return",))
def offsets_not_loaded_after_restart(patch: Patch) -> None:
    patch.setattr(OffsetTable, "load", lambda self, data: None)


@bug("P-OFF-3", stories=("brokers_return",))
def offsets_not_written_at_a_stop(patch: Patch) -> None:
    """A clean stop does not write the offsets file."""

    async def write(original: Any, self: Any, *, everything: bool = False) -> None:
        if everything:
            self._encoders.pop(PATH, None)
        await original(self, everything=everything)

    wrap(patch, metadata.Metadata, "write", write)


@bug("P-OFF-4", stories=("brokers_return",))
def beyond_the_end_waits(patch: Patch) -> None:
    """A pull beyond the queue's end is held like a pull at the end."""

    def look(original: Any, round_: Any, header: Any, subscription: Any, offset: int) -> Any:
        pull, code = original(round_, header, subscription, offset)
        return (replace(pull, next_offset=offset), pull_handler.EMPTY) if offset > pull.max_offset else (pull, code)

    wrap(patch, pull_handler, "look", look)


@bug("P-ALO-1", "P-ALO-2", stories=("members_come_and_go", "in_order"))
def skips_after_rebalance(patch: Patch) -> None:
    """The new owner of a queue starts one message after the group's offset."""
    taken: set[Any] = set()

    async def find(original: Any, self: StartOffsets, queue: Any) -> int:
        found = await original(self, queue)
        first = bool(found) and (id(self), queue) not in taken
        taken.add((id(self), queue))
        return int(found) + first

    wrap(patch, StartOffsets, "find", find)


@bug("P-ALO-1", stories=("handlers_fail",))
def gives_up(patch: Patch) -> None:
    """A message that fails is dropped."""
    patch.setattr(Consumer, "nacked", lambda self, message, delay_level: self.acked(message))


@bug("P-BRD-1", stories=("each_for_itself",))
def broadcasting_is_shared(patch: Patch) -> None:
    wrap(
        patch,
        Rebalancer,
        "__init__",
        lambda original, self, instance, options, *args: original(self, instance, attrs.evolve(options, broadcasting=False), *args),
    )


@bug("P-BRD-1", stories=("each_for_itself",))
def broadcasting_repeats(patch: Patch) -> None:
    """A broadcasting consumer gets a failed message again, as in clustering mode."""
    wrap(patch, Consumer, "nacked", lambda original, self, message, delay_level: self.redelivery.offer_later(message, 1.0))


# --- order


@bug("P-ORD-1", stories=("in_order",))
def offsets_in_the_order_of_ids(patch: Patch) -> None:
    """The answer names another offset than the record's."""

    def send_ok(original: Any, request: Any, code: int, message_id: str, queue_id: int, queue_offset: int, *args: Any, **more: Any) -> Any:
        return original(request, code, message_id, queue_id, 1000 - queue_offset, *args, **more)

    wrap(patch, wire_command, "send_ok", send_ok)


@bug("P-ORD-2", stories=("in_order",))
def a_failing_message_is_overtaken(patch: Patch) -> None:
    """A failed message moves behind the other messages."""

    def retry(self: Redelivery, message: Any, delay_level: int) -> None:
        message.reconsume_times += 1
        message.state = OPEN
        message.cache.pending.append(message)
        self._ready.advance(message.cache)

    patch.setattr(Redelivery, "retry_in_place", retry)


@bug("P-ORD-2", stories=("in_order",))
def hands_out_the_next_at_once(patch: Patch) -> None:
    """An orderly consumer delivers the next message before the previous one is finished."""
    patch.setattr(ProcessQueue, "has_next", property(lambda self: bool(self.pending)))


@bug("P-LCK-1", stories=("in_order",))
def lock_not_checked(patch: Patch) -> None:
    patch.setattr(BrokerLocks, "_expired", lambda self, held, now_ms: True)


@bug("P-LCK-3", stories=("in_order_across_a_swap",))
def slaves_grant_locks(patch: Patch) -> None:
    """Slaves grant queue locks, as Apache's slaves do."""
    patch.setitem(REQUESTS, RequestCode.LOCK_BATCH_MQ, REQUESTS[RequestCode.LOCK_BATCH_MQ]._replace(role="any"))


@bug("P-LCK-2", stories=("in_order",))
def consumes_without_a_lock(patch: Patch) -> None:
    async def take(original: Any, self: QueueLocks, queues: Any) -> Any:
        wanted = list(queues)
        await original(self, wanted)
        return set(wanted)

    wrap(patch, QueueLocks, "take", take)


# --- messages that fail


@bug("P-RTY-1", stories=("handlers_fail",))
def retry_level_off_by_one(patch: Patch) -> None:
    patch.setattr(sendback, "FIRST_RETRY_LEVEL", 2)


@bug("P-RTY-3", stories=("handlers_fail",))
def retry_waits_a_level_more(patch: Patch) -> None:
    patch.setattr(sendback, "FIRST_RETRY_LEVEL", 4)


def with_put(patch: Patch, change: Any) -> None:
    """Change the message of a send-back before it is stored."""

    def send_back(original: Any, round_: Round, conn: Any, command: Any) -> Any:
        put = round_.opened.appender.put

        def changed(request: PutRequest) -> Any:
            return change(put, request)

        round_.opened.appender.put = changed  # type: ignore[method-assign]
        try:
            return original(round_, conn, command)
        finally:
            del round_.opened.appender.put

    replace_handler(patch, sendback.send_back, lambda *request: send_back(sendback.send_back, *request))


@bug("P-RTY-1", stories=("handlers_fail",))
def retry_keeps_the_count(patch: Patch) -> None:
    def change(put: Any, request: PutRequest) -> Any:
        return put(replace(request, reconsume_times=request.reconsume_times - 1))

    with_put(patch, change)


@bug("P-RTY-2", stories=("handlers_fail",))
def sendback_failure_is_forgotten(patch: Patch) -> None:
    """A message whose send-back fails stays unfinished and is never redelivered."""
    patch.setattr(Redelivery, "offer_later", lambda self, message, delay: None)


@bug("P-RTY-3", stories=("handlers_fail",))
def taken_back_and_dropped(patch: Patch) -> None:
    """A send-back is answered with success and not stored."""
    replace_handler(patch, sendback.send_back, lambda broker, conn, command: sendback.encode_response(command, ResponseCode.SUCCESS))


@bug("P-RTY-4", stories=("handlers_fail",))
def dlq_loses_key(patch: Patch) -> None:
    def change(put: Any, request: PutRequest) -> Any:
        if request.topic.startswith("%DLQ%"):
            request = replace(
                request, properties={name: value for name, value in request.properties.items() if name not in (UNIQ_KEY, KEYS)}
            )
        return put(request)

    with_put(patch, change)


@bug("P-RTY-4", stories=("handlers_fail",))
def dlq_loses_origin(patch: Patch) -> None:
    def change(put: Any, request: PutRequest) -> Any:
        if request.topic.startswith("%DLQ%"):
            request = replace(request, properties={name: value for name, value in request.properties.items() if name != ORIGIN_MESSAGE_ID})
        return put(request)

    with_put(patch, change)


@bug("P-RTY-4", stories=("handlers_fail",))
def retries_beyond_the_limit(patch: Patch) -> None:
    """The broker ignores the consumer's retry limit."""
    patch.setattr(retries, "VERSION_MAX_RECONSUME_TIMES", 1 << 30)


# --- delays


@bug("P-DLY-1", stories=("delayed",))
def delay_too_early(patch: Patch) -> None:
    """Delayed messages arrive 0.1 s early."""
    wrap(patch, dispatch, "delivery_ms", lambda original, properties, store_ms, levels: original(properties, store_ms - 100, levels))


@bug("P-DLY-2", stories=("delayed",))
def delay_too_late(patch: Patch) -> None:
    """Delayed messages arrive 3 s late."""
    wrap(patch, dispatch, "delivery_ms", lambda original, properties, store_ms, levels: original(properties, store_ms + 3000, levels))
    patch.setattr(Level, "latest", lambda self: float("inf"))


@bug("P-DLY-3", stories=("delayed",))
def delay_progress_runs_ahead(patch: Patch) -> None:
    """After a restart a level starts at its end."""

    def load(original: Any, self: DelayService, data: bytes | None) -> None:
        original(self, data)
        for level in self.levels:
            level.offset = level.end

    wrap(patch, DelayService, "load", load)


# --- duplicates


@bug("P-DUP-3", stories=("members_come_and_go",))
def redelivers_consumed(patch: Patch) -> None:
    """A consumed message is sometimes delivered again."""

    def acked(original: Any, self: Consumer, message: Any) -> None:
        original(self, message)
        if message.offset % 4 == 3 and message.reconsume_times == 0:
            self.redelivery.offer_later(message, 0.5)

    wrap(patch, Consumer, "acked", acked)


@bug("P-DUP-3", stories=("brokers_return",))
def starts_from_the_beginning(patch: Patch) -> None:
    """The new owner of a queue starts at its first message."""

    async def find(original: Any, self: StartOffsets, queue: Any) -> int:
        await original(self, queue)
        return 0

    wrap(patch, StartOffsets, "find", find)


@bug("P-DUP-4", stories=("delayed",))
def delayed_comes_twice(patch: Patch) -> None:
    wrap(patch, DelayService, "handle", lambda original, *args: (original(*args), original(*args))[0])


@bug(
    "P-DUP-4",
    stories=("a_master_stops_while_its_slave_lags",),
    tests=["simulated/broker/replication/test_switchover.py::test_a_master_that_stops_in_order_hands_over"],
)
def a_stop_leaves_slaves_behind(patch: Patch) -> None:
    """The promoted slave repeats deliveries of the stopped master."""

    async def hand_over(self: MasterRole) -> None: ...

    patch.setattr(MasterRole, "hand_over", hand_over)


@bug("P-DUP-4", stories=("handlers_fail",))
def taken_back_twice(patch: Patch) -> None:
    """A send-back is stored twice."""

    def change(put: Any, request: PutRequest) -> Any:
        put(request)
        return put(request)

    with_put(patch, change)


@bug("P-DUP-5", stories=("members_come_and_go",))
def leaves_without_a_commit(patch: Patch) -> None:
    async def close(self: Consumer) -> None:
        await self.instance.heartbeats.unregister(consumer=self.group)

    patch.setattr(Consumer, "close", close)
