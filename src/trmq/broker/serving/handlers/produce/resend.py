"""The handler of TRMQ_RESEND_RECORDS: the master stores records of a tail file again.

A forced switch can lose the last messages of the old site. `trmq ha resend` reads them from tail files, and sends their records here. Each
record gets a *verdict*: `STORED`, `PRESENT` (there is nothing to store), or the reason of a refusal.

An ordinary send would not do. These messages were accepted before, so they keep their born host, and no limit of size or rate applies.

The key index tells whether this log has a message already: from before the switch as a timer or a half message, or from an earlier run.
If the search misses it, the message is stored twice.
"""

from __future__ import annotations

from trmq import message as names
from trmq.broker.base.commit.pending_acks import Stored
from trmq.broker.features.timers.admission import QUEUE, slot_ms
from trmq.broker.features.timers.rolled_copies import own_properties
from trmq.broker.features.transactions.ledger import State
from trmq.broker.features.transactions.recovery import FOR_EVER
from trmq.broker.services.write.put_hooks import PutRequest, RealTopics
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables.attributes import is_compacted
from trmq.broker.tables.deletion import GROUP
from trmq.common.record import decode_record
from trmq.errors import MessageIllegal, RemoteProtocolError, TrmqError
from trmq.host import WouldBlock
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.timer_code import KIND_BITS, timer_code
from trmq.log.index.key_index import QUERY_MAX
from trmq.message import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC, StoredMessage
from trmq.remoting import Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import encode_body
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.fate import origin_of
from trmq.wire.lost_messages import OF_GROUPS, destination, is_recall, is_record_of
from trmq.wire.names import check_topic
from trmq.wire.same_message import DELAY_TOPICS, HALF_TOPICS
from trmq.wire.tails import PAGE_RECORDS, PRESENT, STORED, ResendRecords, Verdicts
from trmq.wire.transaction import OF_A_COPY

STEPS_AT_ONCE = 8
"""A request may take as long as this many usual steps, because the rest costs a round trip between the sites."""
QUEUES_MAX = 1_024
"""The most queues that a request may ask for, if a topic is created for its lost messages."""
EXPORT = "export its messages with `trmq store tail`"


class ResendAnswer(Stored, gc=False, eq=False):
    """The answer to a resend. It becomes an error if the flush or the slaves do not confirm the records."""

    def late(self, code: int) -> bytes | None:
        remark = f"the messages are stored, but a broker failure may lose them ({ResponseCode(code).name}): repeat the command"
        return self.answer and encode_response(self.request, ResponseCode.SYSTEM_ERROR, remark=remark)


def resend_records(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Store the first records of the request, and answer with their verdicts. The client sends the rest again.

    It takes as many records as fit into the time of `STEPS_AT_ONCE` steps, without a pause, so that one commit decides on all of them.
    """
    header = command.header(ResendRecords)
    counts = header.queue_counts.split(",", PAGE_RECORDS - 1)
    if not all(len(text) < 11 and text.isdecimal() for text in counts):
        raise RemoteProtocolError(f"queueCounts must have 1 to {PAGE_RECORDS} numbers, with commas", ResponseCode.INVALID_PARAMETER)
    yield
    round_.admission.check_replicas()
    round_.admission.wait_for_index()
    verdicts = list[str]()
    at = 0
    pace = Pace()
    steps = 0
    for text in counts:
        try:
            message = decode_record(command.body, at)
            at += message.size
            verdicts.append(_take(round_, message, min(int(text), QUEUES_MAX), header.tail_start, dry_run=header.dry_run))
        except MessageIllegal as error:
            verdicts.append(str(error))
        except (WouldBlock, TrmqError):
            # Earlier records may be stored already, so answer with their verdicts. This record comes again in the next request.
            if not verdicts:
                raise
            break
        if (steps := steps + pace.due()) == STEPS_AT_ONCE:
            break
    answer = None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS, body=encode_body(Verdicts(verdicts)))
    end = round_.admission.cover_log()  # this covers the records that were found, too
    return ResendAnswer(command, answer, end, waits=True)


def _take(round_: Round, message: StoredMessage, queue_count: int, tail_start: int, *, dry_run: bool) -> str:
    """Store one lost message where it belongs now: as a half message, as a timer, or in its topic. Returns `STORED` or `PRESENT`.

    `queue_count` is for a topic that must be created, and `tail_start` is the log offset at which the tail begins. With `dry_run`,
    nothing is stored. Raises `MessageIllegal` with the reason of a refusal.
    """
    broker = round_.broker
    opened = round_.opened
    if (queue := destination(message)) is None or queue[0] in round_.admission.not_sendable or message.sys_flag & names.INNER_BATCH:
        raise MessageIllegal(
            f"a record of {message.topic[:255]} is a batch or an internal record, not a single message that can be sent again: run the "
            "command with the same version of trmq as the brokers"
        )
    topic, queue_id = queue
    is_half = message.topic in HALF_TOPICS
    due_ms = _due_ms(broker, message)
    waits = due_ms > opened.store.now_ms()
    places = (topic, *DELAY_TOPICS) if names.REAL_TOPIC in message.properties else (topic,)
    own_half = _find(opened, message, HALF_TOPIC) if names.TRAN_MSG in message.properties else None
    # Nothing is to be stored if this log has the message, or if the record recalls a timer whose time has passed.
    if (is_half and own_half) or (is_recall(message) and not waits) or any(_find(opened, message, place) for place in places):
        return PRESENT
    _check_removals(opened, message, topic, tail_start)
    _check_queue(broker, topic, queue_id)
    if is_compacted(broker.topics.get(topic)) and not waits:
        raise MessageIllegal(
            f"these messages are not sent again, because they could replace newer values of the compaction topic {topic}: {EXPORT}"
        )
    if is_half and broker.config.reject_transaction_message:
        raise MessageIllegal("the master accepts no half messages: set rejectTransactionMessage=false")
    if waits and message.topic == TIMER_TOPIC and not broker.config.timer_wheel_enable:
        raise MessageIllegal("the master accepts no scheduled messages: set timerWheelEnable=true")
    if dry_run or (own_half and _commit(opened, own_half)):
        return STORED
    broker.topics.adopt(topic, max(1, queue_count))
    queue_id = RealTopics(broker.topics, broker.deleted, opened.appender.put).read_queue(topic, queue_id)
    if is_half:
        properties = {key: value for key, value in message.properties.items() if key not in OF_A_COPY}
    else:
        properties = dict(own_properties(message.properties))
    request = PutRequest.copy_of(message, topic, queue_id, properties)
    # The group's offset in this retry topic may have been lost too. `for_pops` gives it one, so that its pops find the message.
    if _is_pop_retry(topic):
        group, _, origin = topic.removeprefix(names.RETRY_PREFIX).partition("+")
        opened.pops.check()
        request = opened.pops.resends.for_pops(request, group, origin)
    if is_half:
        opened.transactions.admit(properties.get(names.PRODUCER_GROUP, ""))
        opened.appender.put_as_it_is(request.via(HALF_TOPIC, 0, request.properties))
    elif waits and broker.config.timer_wheel_enable:
        _put_timer(opened, request, due_ms, message.properties[names.TIMER_OUT_MS] if message.topic == TIMER_TOPIC else "")
    elif waits:
        # Timers are off, so a delayed message waits for its whole delay level once more.
        opened.appender.put(request)
    elif names.LITE_TOPIC in request.properties and not topic.startswith(OF_GROUPS):
        opened.lite.append(request)
    else:
        opened.appender.put_as_it_is(request)
    return STORED


def _is_pop_retry(topic: str) -> bool:
    """Whether this is a retry topic of pops, `%RETRY%group+topic`. Only the broker makes these: a client may not use the `+`."""
    return topic.startswith(names.RETRY_PREFIX) and "+" in topic


def _find(opened: OpenStore, message: StoredMessage, topic: str) -> StoredMessage | None:
    """A record of this message in `topic`, if one step of a search finds it. Raises `WouldBlock`."""
    if opened.store.index is None or not (key := message.properties.get(names.UNIQ_KEY)):
        return None
    search = opened.store.search(topic, key, QUERY_MAX, 0, FOR_EVER)
    read_nowait(opened.store.disk, search.step)
    found = (decode_record(view, check_crc=False) for view in search.found)
    return next((one for one in found if one.topic == topic and is_record_of(message, one, _due_ms(opened.broker, message))), None)


def _check_removals(opened: OpenStore, message: StoredMessage, topic: str, tail_start: int) -> None:
    """Raise `MessageIllegal` if the message's topic or consumer group was deleted, or its topic purged, after the forced switch.

    The record's log offset is that of another log, so the record counts as stored just before the switch. A purge spares timers and open
    transactions.
    """
    broker = opened.broker
    switches = [] if opened.failover is None else opened.failover.epochs.forced_switches()
    switch = max((at for at in switches if at <= tail_start), default=min(switches, default=0))
    stored_at = max(0, switch - 1)
    is_retry = topic.startswith(names.RETRY_PREFIX)
    group = topic.removeprefix(names.RETRY_PREFIX).partition("+")[0]
    if is_retry and broker.deleted.covers(GROUP + group, stored_at):
        raise MessageIllegal(f"group {group} was deleted after the forced switch: if you need its messages, {EXPORT}")
    is_void = broker.deleted.drops_retry if is_retry or message.topic == topic else broker.deleted.covers
    for name in (origin_of(topic, message.properties), topic) if is_retry else (topic,):
        if is_void(name, stored_at):
            raise MessageIllegal(f"topic {name} was deleted or purged after the forced switch: if you need its messages, {EXPORT}")


def _check_queue(broker: BrokerProcess, topic: str, queue_id: int) -> None:
    """Raise `MessageIllegal` unless this master may write to the queue, or may create its topic."""
    config = broker.topics.get(topic)
    mapping = broker.topics.mappings.get(topic)
    if not broker.config.broker_permission & names.WRITE:
        raise MessageIllegal("the master accepts no sends: add the write permission to its brokerPermission")
    if config is None and topic in broker.deleted.table:
        raise MessageIllegal(f"topic {topic} was deleted: create it again")
    template = broker.topics.get(names.AUTO_CREATE_TOPIC) if broker.config.auto_create_topic_enable else None
    may_create = (template is not None and template.perm & names.INHERIT) or topic.startswith(OF_GROUPS)
    is_valid = check_topic(topic.replace("+", "_", 1) if _is_pop_retry(topic) else topic) is None
    if config is None and (not may_create or broker.topics.full or not is_valid):
        raise MessageIllegal(f"the master cannot create topic {topic[:255]} automatically: create it, or {EXPORT}")
    if config is not None and not config.perm & names.WRITE:
        raise MessageIllegal(f"topic {topic} accepts no sends: add the write permission (2) to its perm")
    if mapping is not None and queue_id not in mapping.led().values():
        raise MessageIllegal(
            f"a queue of the static topic {topic} has moved to another broker group, so this master cannot store its messages: {EXPORT}"
        )


def _commit(opened: OpenStore, own_half: StoredMessage) -> bool:
    """Commit this log's half message of a lost message. Returns whether its transaction is now committed.

    The producer has committed at the old site. If the transaction stayed open here, a check would store the message a second time.
    """
    if opened.broker.deleted.covers(own_half.properties[names.REAL_TOPIC], own_half.phy_offset):
        return False
    transactions = opened.transactions
    return transactions.end(transactions.ready(own_half.queue_offset), own_half, State.COMMITTED) == State.COMMITTED


def _due_ms(broker: BrokerProcess, message: StoredMessage) -> int:
    """When a timer or a delayed message is due. 0 for any other message."""
    if message.topic == SCHEDULE_TOPIC:
        levels = broker.config.delay_levels_ms
        return message.store_ms + levels[max(0, min(message.queue_id, len(levels) - 1))]
    return (timer_code(message.properties, message.store_ms) or 0) >> KIND_BITS if message.topic == TIMER_TOPIC else 0


def _put_timer(opened: OpenStore, request: PutRequest, due_ms: int, slot: str) -> None:
    """Store the message as a timer for `due_ms`.

    A former timer keeps its `slot` (TIMER_OUT_MS), which its recall handle names. For a delayed message, `slot` is "".
    """
    kept = {key: value for key, value in request.properties.items() if key != names.DELAY and key not in names.TIMER_PROPERTIES}
    times = {names.TIMER_DELIVER_MS: str(due_ms), names.TIMER_OUT_MS: slot or str(slot_ms(due_ms, opened.broker.config.timer_slot_ms))}
    timer = request.via(TIMER_TOPIC, QUEUE, kept | times)
    opened.timers.admit(timer, len(request.topic), 1)
    opened.appender.put_as_it_is(timer)
