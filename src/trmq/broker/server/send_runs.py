"""The tuned path of a send: the kernel encodes a run of plain sends, and this module decides which of them it may.

Nothing is refused here. At the first send that needs any other treatment, the run stops. `handlers.send` takes that one, and the run goes
on behind it. So `handlers.send` stays the meaning, and tests compare the bytes of both paths.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from trmq import kernel
from trmq.broker.dedup.recent_keys import key_hash
from trmq.broker.handlers.produce import send
from trmq.broker.state import BrokerState
from trmq.broker.tables.attributes import BATCH_QUEUES, QUEUE_TYPE, is_compacted
from trmq.broker.write.pending_acks import RunAnswer
from trmq.errors import LogError
from trmq.host import WouldBlock
from trmq.log.base.index_files import UNIT
from trmq.message import MSG_REGION, PRODUCER_GROUP, TRACE_ON, WRITE
from trmq.remoting import Connection
from trmq.wire.codes import VERSION, RequestCode
from trmq.wire.command import Command
from trmq.wire.frame import SendRun

if TYPE_CHECKING:
    from trmq._kernel import Stamp

SEND_CODES = frozenset(map(int, (RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE)))
SENDS, BATCHES = Command(int(RequestCode.SEND_MESSAGE_V2), 0), Command(int(RequestCode.SEND_BATCH_MESSAGE), 0)
"""They stand for the requests of a run, in metrics."""


class SendRuns:
    """One per port, and only with the kernel."""

    def __init__(self, broker: BrokerState, frame_bytes_max: int, header_bytes_max: int) -> None:
        rare = *broker.put_hooks.rare, PRODUCER_GROUP  # with it, the messages of a batch do not get the request's properties
        self.cut = kernel.native.SendCutter(frame_bytes_max, header_bytes_max, [name.encode() for name in rare]).cut
        self._broker = broker
        self._config, self._stamp = broker.store.config, _stamp(broker)

    def take(self, conn: Connection, run: SendRun, permits: Callable[[int], bool] | None = None) -> RunAnswer | None:
        """Append the next sends of the run, as far as they are plain. `permits` gets the number of each."""
        broker, sends = self._broker, run.sends
        store, policy = broker.store, broker.replication.policy
        if broker.handlers[send.SEND_BATCH_MESSAGE] is not send.send_message_v2 or not broker.writable or store.keys_behind:
            return None
        if broker.rounds.between or conn in broker.rounds.forwarded or (policy.gated and sends.waits and policy.refusal()):
            return None
        try:
            store_ms = store.group_ms()
        except (LogError, WouldBlock):
            return None
        if store.config is not self._config:
            self._config, self._stamp = store.config, _stamp(broker)
        admit = self._admit if permits is None else partial(self._admit, permits=permits)
        ask_each, log, born_host = permits is not None or broker.duplicates is not None, store.log, conn.state["born_host"]
        records, checks, units, keys, ends, answers = sends.append(
            run.at, self._stamp, born_host, log.next_phy, log.room, store_ms, self._plain_queues, store.opened_queue, admit, ask_each
        )
        if not ends:
            return None
        run.at += len(ends)
        store.append_run(records, checks, units, keys, ends)
        broker.stats.kernel_puts += len(checks)
        first, count, size = units[0][0].topic, len(checks), len(records)  # most runs have one topic, and need no look at each unit
        for queue, _, _, _, some in units:
            if queue.topic != first:
                sizes = [size for _, size, _ in UNIT.iter_unpack(some)]
                count, size = count - len(sizes), size - sum(sizes)
                broker.stats.put(queue.topic, len(sizes), sum(sizes))
        broker.stats.put(first, count, size)
        return RunAnswer(BATCHES if len(checks) > len(ends) else SENDS, answers or None, ends[-1], sends.waits, ends)

    def _plain_queues(self, topic: str) -> int:
        """How many queues of the topic take any message as it is: all that are writable, or none."""
        broker = self._broker
        config = broker.topics.table.get(topic)
        if config is None or not config.perm & WRITE:
            return 0
        if topic[:1] == "%" or topic in broker.topics.mappings or topic in broker.not_sendable:
            return 0
        if config.attributes and (is_compacted(config) or config.attributes.get(QUEUE_TYPE) == BATCH_QUEUES):
            return 0
        return 0 if config.topic_filter_type == "MULTI_TAG" else config.write_queue_nums

    def _admit(self, number: int, topic: str, unique: str | None, phy: int, permits: Callable[[int], bool] | None = None) -> str | None:
        """The UNIQ_KEY of a send that is to be stored at `phy`. A send whose key is in the window may be a retry."""
        if permits is not None and not permits(number):
            return None
        unique, duplicates = self._broker.unique_key() if unique is None else unique, self._broker.duplicates
        return unique if duplicates is None or not unique or duplicates.window.add(key_hash((topic, unique)), phy) else None


def _stamp(broker: BrokerState) -> Stamp:
    config, own = broker.store.config, broker.own_properties
    fields = [(name.encode(), own[name].encode(), msgspec.json.encode(own[name])[1:-1]) for name in (TRACE_ON, MSG_REGION)]
    limits = config.max_message_size, config.batch_bytes_max
    return kernel.native.Stamp(config.store_host, broker.properties_suffix, *limits, broker.message_id_prefix.encode(), fields, VERSION)
