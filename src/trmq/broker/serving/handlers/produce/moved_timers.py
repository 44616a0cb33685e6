"""Refuses the recall of a timer that a drain has moved. It would succeed here, and the copy would be delivered all the same."""

from __future__ import annotations

from trmq.broker.features.timers.admission import timer_request
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.reports.detours import FOR_EVER
from trmq.common.record import decode_record
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.log import Store
from trmq.log.base.cold_reads import read_nowait
from trmq.message import TIMER_DEL_UNIQKEY, TIMER_OUT_MS, TIMER_TOPIC
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.limits import MOVED
from trmq.wire.recall import MovedTimers, RecallHandle, first_offset

# The limits of the search for a timer that may have moved.
RECORDS_MAX = 16
SEARCH_STEPS_MAX = 4


def check_recall(store: Store, topic: TopicConfig | None, command: Command, handle: RecallHandle) -> None:
    """The drain's own recalls pass. Raises `RemoteProtocolError` or `WouldBlock`."""
    if MOVED not in command.ext and _may_have_moved(store, topic, handle):
        why = (
            f"a drain of {handle.broker_name} has moved the message to another broker group, which may still deliver it: let its "
            "consumers ignore it"
        )
        raise RemoteProtocolError(f"recall failed, {why}", ResponseCode.ILLEGAL_OPERATION)


def check_sent_recall(store: Store, topic: TopicConfig, config: BrokerConfig, command: Command, request: PutRequest) -> None:
    """`check_recall` for a message with TIMER_DEL_UNIQKEY. Clients without RECALL_MESSAGE cancel a timer so."""
    if (record := timer_request(request, config, store.now_ms())) is not None:
        key = record.properties[TIMER_DEL_UNIQKEY].removeprefix(f"{request.topic}+")
        out_ms = int(record.properties[TIMER_OUT_MS])
        check_recall(store, topic, command, RecallHandle(request.topic, config.broker_name, out_ms, key))


def _may_have_moved(store: Store, topic: TopicConfig | None, handle: RecallHandle) -> bool:
    """Within the times of moved timers, the key index must show that this one is newer than the move. Raises `WouldBlock`."""
    moved = None if topic is None else MovedTimers.of(topic.attributes)
    if moved is None or not moved.spans(handle.out_ms):
        return False
    search = store.search(TIMER_TOPIC, handle.unique_key, RECORDS_MAX, 0, FOR_EVER)
    read_nowait(store.disk, lambda: any(search.step() for _ in range(SEARCH_STEPS_MAX)))
    records = (decode_record(view, check_crc=False) for view in search.found)
    timers = (one for one in records if one.properties.get(TIMER_OUT_MS) == str(handle.out_ms) and TIMER_DEL_UNIQKEY not in one.properties)
    return min((first_offset(one) or 0 for one in timers), default=0) < moved.below
