"""The handler of pulls: reads a queue from an offset, filters by tags or properties, and holds the request if there is nothing yet.

The checks come in Apache's order, since clients act on the first that fails. Every answer has four numbers: the next offset, the queue's
first offset, its end, and the broker id to pull from next. `nextBeginOffset` is right also when nothing was found, because the client
adopts it. The answer's remark is the store's status.

A pull that finds nothing and may wait is held (`holds`): it is run again when a message arrives in its queue, answered
at its deadline, and ends with its connection. While held, messages its filter rejects only move its offset on.
A pull of a limited or paused group is also held when it finds messages, until its turn comes (`throttles`). And a pull is held
before a message that only another member of its group wants (`contest`).

A queue offset is valid only in the log that assigned it. After a failover or a topic's deletion, other messages get the same offsets. Such
a topic is *in doubt*, and `offset_check` judges a pull's offset first. trmq's consumers prove theirs with a *trail* (`last_read`), a sample
of the messages that they have read. Only a master moves a consumer, with the code MOVED. A slave may only lag, so it answers RETRY with the
same offset, and suggests the master. A *reset* is an operator's move of a group; the consumer learns of it from MOVED too.

A read of data that is not in memory raises `NotInMemory`. A thread then loads the data, and the handler runs again from its beginning.

Source: ref:client#4, ref:store#14; `PullMessageProcessor`, `DefaultPullMessageResultHandler`.
"""

from __future__ import annotations

from functools import partial

import attrs
import trio
from msgspec import Struct
from msgspec.structs import replace

from trmq.broker.services.clients.contest import own_part
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.services.clients.holds import Hold
from trmq.broker.services.clients.registry import ConsumerGroup
from trmq.broker.services.clients.sql_filter import switched_off
from trmq.broker.services.clients.subscription import Subscription, parse
from trmq.broker.services.clients.throttles import Throttle
from trmq.broker.serving.handlers.cold import waits_for_the_disk
from trmq.broker.serving.handlers.jobs import after
from trmq.broker.serving.positions.offset_check import check_pull, checked_commit, in_doubt, mark_served, note_correction, was_served
from trmq.broker.serving.positions.offset_rule import AWAIT_HEARTBEAT, RETURN_MS, AskMaster, Rewind, resume_at
from trmq.broker.serving.static_topics.parts import is_physical
from trmq.broker.serving.switching.standby import refuse_at_standby
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables.attributes import is_compacted
from trmq.broker.tables.deletion import without_deleted
from trmq.broker.tables.mappings import led_parts, place_of, readable_parts
from trmq.common.message_filter import ALL_TAGS, TAG
from trmq.config import BrokerConfig
from trmq.errors import DiskFailed, RemoteProtocolError
from trmq.host import NotInMemory
from trmq.log import Pull, PullStatus
from trmq.message import READ, RETRY_PREFIX
from trmq.remoting import Answer, Connection, HandlerSteps, Job, failure
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, pull_answer
from trmq.wire.hand_over import OWN_LANGUAGE
from trmq.wire.headers.pull import OFFSET_RESET, OTHER_HISTORY, PULL_COMMIT_OFFSET, PULL_LITE, PULL_SUBSCRIPTION, PULL_SUSPEND, PullMessage
from trmq.wire.names import retry_topic

from .offset import finished_by, keep_chosen_start
from .static_pull import PartPull, check_end, pull_older

TRAIL_NEEDED = "SHOW_WHAT_WAS_READ"
"""The remark that asks a consumer for a new trail, because the queue was created again since its last one."""

STORED = " stored"
"""An internal field of a pull that waits for the disk: the group's committed offset when the pull arrived."""

FOUND = int(ResponseCode.SUCCESS)
EMPTY = int(ResponseCode.PULL_NOT_FOUND)
RETRY = int(ResponseCode.PULL_RETRY_IMMEDIATELY)
MOVED = int(ResponseCode.PULL_OFFSET_MOVED)
WITHHELD = -1
"""No response code: there are messages, but the group may not have them now. The consumer is told EMPTY."""
CODES = {
    PullStatus.FOUND: FOUND,
    PullStatus.NO_MATCHED_MESSAGE: RETRY,
    PullStatus.MESSAGE_WAS_REMOVING: RETRY,
    PullStatus.OFFSET_FOUND_NULL: EMPTY,
    PullStatus.OFFSET_OVERFLOW_BADLY: MOVED,
    PullStatus.OFFSET_OVERFLOW_ONE: EMPTY,
    PullStatus.OFFSET_TOO_SMALL: MOVED,
    PullStatus.NO_MATCHED_LOGIC_QUEUE: EMPTY,
    PullStatus.NO_MESSAGE_IN_QUEUE: EMPTY,
}
"""The response code for each status of the store. The last two become MOVED if the pull's offset is not 0, because the consumer's queue no
longer exists."""

NO_QUEUE = frozenset({PullStatus.NO_MATCHED_LOGIC_QUEUE, PullStatus.NO_MESSAGE_IN_QUEUE})
NOT_HERE = NO_QUEUE | {PullStatus.OFFSET_OVERFLOW_BADLY, PullStatus.OFFSET_TOO_SMALL}
"""The results for which only a master may correct the offset. A slave may simply lack the messages."""
FETCHED_MAX = 2_100
"""How far Apache's consumers fetch beyond their oldest unhandled message: consumeConcurrentlyMaxSpan and one pull. A move drops these
messages, and a broadcasting member does not say which it has handled."""
ELSEWHERE_MS = 1_000
"""How long a slave holds a pull that only its master can serve. A client that cannot reach the master repeats the pull at once."""

CHARS_A_HOLD = 1024
"""A pull with a longer filter lets other connections run first, and counts as several held pulls."""


def try_pull(round_: Round, conn: Connection, command: Command, has_turn: bool = False) -> Answer:
    """Serve a pull. Returns None if the pull is held. Raises `NotInMemory` if a read must wait for the disk.

    `has_turn` says that a pull with a long filter has already let other connections run.
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(PullMessage)
    if header.lite_topic:
        raise RemoteProtocolError("a pull cannot read one liteTopic: subscribe to it and pop", ResponseCode.INVALID_PARAMETER)
    if not has_turn and (len(header.subscription or "") > CHARS_A_HOLD or _announced_long_sql(broker, header)):
        return _pull_with_long_filter(round_, conn, command)
    if header.topic in broker.topics.mappings:
        found = _logical(round_, conn, command, header)
        if isinstance(found, Job):
            return found
        header = found
    try:
        if opened.compaction.used:
            opened.compaction.before_request(header.topic)
        return _pull(round_, conn, command, header)
    except NotInMemory:
        # The pull runs again after the disk has answered. Meanwhile a newer commit may arrive, which the pull's own must not replace.
        if header.sys_flag & PULL_COMMIT_OFFSET and STORED not in command.ext:
            command.fields = command.ext | {STORED: _stored(broker, header)}
        raise


pull_message = waits_for_the_disk(try_pull)


def _logical(round_: Round, conn: Connection, command: Command, header: PullMessage) -> PullMessage | Job:
    """Map a pull from a static topic, whose logical queue is a chain of physical queues (*parts*).

    Returns the header for the physical queue if the pull reads the last part, or names a physical queue itself. Otherwise returns the
    job that forwards the pull to an older part.
    """
    broker = round_.broker
    opened = round_.opened
    if is_physical(broker.config, command):
        check_end(opened.store, header)
        return header
    mapping = broker.topics.mappings[header.topic]
    last = led_parts(mapping, header.queue_id)[-1]
    parts = readable_parts(mapping, header.queue_id)
    place = place_of(parts, header.queue_offset)
    if parts[place] is last:
        return PartPull.of(header, last)
    subscription = check(opened, replace(header, queue_id=last.queue_id), conn)
    return Job(partial(pull_older, round_, command, header, subscription, parts[place:], last.queue_id))


def _announced_long_sql(broker: BrokerProcess, header: PullMessage) -> bool:
    """Whether the group's heartbeat has a long SQL92 expression. Each pull may have to read it again, however small the pull is."""
    known = broker.clients.consumers.get(header.consumer_group) if broker.config.enable_property_filter else None
    found = None if known is None else known.subscriptions.get(header.topic)
    return found is not None and found.kind != TAG and len(found.data.sub_string) > CHARS_A_HOLD


def _pull_with_long_filter(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Let other connections run, and then serve the pull."""
    yield
    found = waits_for_the_disk(partial(try_pull, has_turn=True))(round_, conn, command)
    assert found is None or isinstance(found, bytes | Job)
    return found


def _pull(round_: Round, conn: Connection, command: Command, header: PullMessage) -> Answer:
    """Serve a pull of a physical queue: check it, announce a reset, judge its offset, read, commit, and then answer or hold it."""
    broker = round_.broker
    opened = round_.opened
    subscription = check(opened, header, conn)
    note_puller(broker, conn, header)
    offset = header.queue_offset
    if broker.offsets.resets and (reset := _told_of_reset(opened, command, header, offset)) is not None:
        # An Apache client whose route lacks the master repeats the pull at this slave at once.
        repeats_at_once = broker.is_slave and header.sys_flag & PULL_SUSPEND and command.language != OWN_LANGUAGE
        return after(_pause, reset) if repeats_at_once else reset
    trail = header.last_read
    trail_groups = conn.states[ConnectionHistory].trail_groups
    if trail is None:
        if header.consumer_group in trail_groups and _is_new_to(opened, conn, header):
            # The consumer leaves its trail out because this connection has served it. But the topic was deleted and created again since,
            # and its offset would skip the new topic's first messages.
            return _moved_answer(opened, command, header, offset, TRAIL_NEEDED, RETRY)
    else:
        conn.states[ConnectionHistory].note_trail_group(header.consumer_group)
    if trail or in_doubt(broker, header.topic):
        verdict = check_pull(opened, conn, command, header)
        if verdict is AWAIT_HEARTBEAT:
            remark = (
                f"the pull is refused for now: offset {offset} may refer to messages that this broker's log has lost, and the broker "
                "needs this consumer's heartbeat to check that; try again after the next heartbeat"
            )
            raise RemoteProtocolError(remark, ResponseCode.SUBSCRIPTION_NOT_EXIST)
        if isinstance(verdict, Rewind):
            return _rewind(opened, conn, command, header, subscription, verdict.offset)
        if isinstance(verdict, AskMaster) and (redirect := _send_to_master(round_, command, header)) is not None:
            return redirect
    if not header.sys_flag & PULL_COMMIT_OFFSET and broker.offsets.query(header.consumer_group, header.topic, header.queue_id) is None:
        keep_chosen_start(opened, conn, header)
    throttle = broker.throttles.get(header.consumer_group) if broker.throttles.table else None
    try:
        if throttle is None:
            pull, code = look(round_, header, subscription, offset)
        else:
            pull, code = _look_in_turn(round_, conn, header, subscription, throttle)
    except NotInMemory:
        # Commit now. If the consumer disconnects while the disk reads, the pull never runs again, and its progress would be lost.
        _commit(opened, conn, command, header)
        raise
    if header.sys_flag & PULL_COMMIT_OFFSET:
        _commit(opened, conn, command, header)
    if throttle is not None and code == WITHHELD:
        return None if _line_up(round_, conn, command, header, throttle) else answer(round_, conn, command, header, pull, EMPTY)
    # RETRY with NOT_HERE comes from a slave that lacks the offset. It holds the pull, because the messages may be on their way.
    waits = code == EMPTY or (code == RETRY and pull.status in NOT_HERE)
    if waits and header.sys_flag & PULL_SUSPEND and _hold(round_, conn, command, header, pull):
        return None
    return answer(round_, conn, command, header, pull, code)


def _is_new_to(opened: OpenStore, conn: Connection, header: PullMessage) -> bool:
    """Whether the queue exists, and this connection has not been served it since the last change."""
    queue = opened.store.find_queue(header.topic, header.queue_id)
    return queue is not None and not was_served(opened.broker, conn, header, queue)


def _started_later(broker: BrokerProcess, conn: Connection, header: PullMessage) -> bool:
    """Whether this member subscribed well after the last divergence or deletion, and so has fetched no messages from before it."""
    member = broker.clients.member(header.consumer_group, conn)
    change_ms = max(broker.divergences.latest_ms, broker.deleted.seen.get(header.topic, 0))
    return member is not None and change_ms > 0 and min(member.since_ms, broker.now_ms()) > change_ms + RETURN_MS


def _rewind(
    opened: OpenStore, conn: Connection, command: Command, header: PullMessage, subscription: Subscription, diverges_at: int
) -> bytes:
    """Move a consumer back that may have read other messages from offset `diverges_at` on. Only a master does this."""
    broker = opened.broker
    offset = _resume_at(opened, header, header.queue_offset, diverges_at, None if _started_later(broker, conn, header) else subscription)
    if header.last_read and (queue := opened.store.find_queue(header.topic, header.queue_id)) is not None:
        # The consumer drops its trail with this move, and may have no commit either. Its next pull would be moved back once more.
        conn.states[ConnectionHistory].note_given(queue.number, offset)
    if header.sys_flag & PULL_COMMIT_OFFSET:
        # The pull's own commit may be from the lost log too. If the consumer dies now, the next member must begin at the corrected offset.
        broker.offsets.commit(header.consumer_group, header.topic, header.queue_id, offset)
    frame = _moved_answer(opened, command, header, offset, OTHER_HISTORY)
    note_correction(broker, conn, header, kind="pull", asked=header.queue_offset, given=offset)
    return frame


def _send_to_master(round_: Round, command: Command, header: PullMessage) -> bytes | Job | None:
    """A slave's answer to a consumer whose offset is in doubt: ask the master. None if the slave serves the pull all the same."""
    opened = round_.opened
    offset = header.queue_offset
    if header.last_read or round_.replication.link_is_up:
        redirect = _moved_answer(opened, command, header, offset, OTHER_HISTORY, RETRY)
        if header.last_read or not header.sys_flag & PULL_SUSPEND:
            return redirect
        # An Apache client whose route lacks the master repeats the pull here at once. The pause prevents a busy loop.
        return after(_pause, redirect)
    if opened.failover is not None:
        # The master is dead, and an election brings the next one soon. To serve the offset meanwhile could skip messages.
        raise RemoteProtocolError(
            f"this slave refuses the pull, because only a master can tell whether offset {offset} refers to messages that were lost in a "
            "failover: try again when a master is elected",
            ResponseCode.SYSTEM_BUSY,
        )
    # A manual group has no master until an operator acts. Without a trail the doubt is only a guess, so reading goes on.
    return None


async def _pause() -> None:
    await trio.sleep(ELSEWHERE_MS / 1000)


def _stored(broker: BrokerProcess, header: PullMessage) -> str:
    """The group's committed offset, as the text of the field `STORED`."""
    return str(broker.offsets.query(header.consumer_group, header.topic, header.queue_id))


def _commit(opened: OpenStore, conn: Connection, command: Command, header: PullMessage) -> None:
    """Store the commit of a pull, unless the group's offset changed while the pull waited for the disk."""
    broker = opened.broker
    before = None if command.fields is None else command.fields.get(STORED)
    if not header.sys_flag & PULL_COMMIT_OFFSET or (before is not None and before != _stored(broker, header)):
        return
    broker.offsets.commit(header.consumer_group, header.topic, header.queue_id, checked_commit(opened, conn, header))


def check(opened: OpenStore, header: PullMessage, conn: Connection | None = None) -> Subscription:
    """Check that the pull may be served, and return its subscription. Raises the refusal of the first rule that fails.

    Apache checks the group's permissions only if the pull has no filter of its own. Without `conn`, the result is right only for a
    group that agrees.
    """
    broker = opened.broker
    topic = header.topic
    group = header.consumer_group
    refuse_at_standby(opened, group, ResponseCode.SYSTEM_BUSY)
    if broker.is_slave and not broker.config.slave_read_enable:
        raise RemoteProtocolError(
            f"the slave broker[{broker.config.broker_ip1}] does not serve pulls: slaveReadEnable=false", ResponseCode.SYSTEM_BUSY
        )
    opened.check_committed()
    if not broker.readable:
        raise RemoteProtocolError(f"the broker[{broker.config.broker_ip1}] pulling message is forbidden", ResponseCode.NO_PERMISSION)
    group_config = broker.groups.find(group)
    if group_config is None:
        raise RemoteProtocolError(f"subscription group [{group}] does not exist", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    if not group_config.consume_enable:
        raise RemoteProtocolError(f"subscription group no permission, {group}", ResponseCode.NO_PERMISSION)
    config = broker.topics.table.get(topic)
    if config is None:
        raise RemoteProtocolError(f"topic[{topic}] not exist, apply first please!", ResponseCode.TOPIC_NOT_EXIST)
    if not config.perm & READ:
        raise RemoteProtocolError(f"the topic[{topic}] pulling message is forbidden", ResponseCode.NO_PERMISSION)
    if not 0 <= header.queue_id < config.read_queue_nums:
        raise RemoteProtocolError(
            f"queueId[{header.queue_id}] is illegal, topic:[{topic}] topicConfig.readQueueNums:[{config.read_queue_nums}]",
            ResponseCode.INVALID_PARAMETER,
        )
    known = broker.clients.consumers.get(group)
    if known is not None and known.broadcasting and not group_config.consume_broadcast_enable:
        raise RemoteProtocolError(f"the consumer group[{group}] can not consume by broadcast way", ResponseCode.NO_PERMISSION)
    if broker.groups.forbidden and broker.groups.forbids_reading(group, topic):
        raise RemoteProtocolError(f"the consumer group[{group}] is forbidden for topic[{topic}]", ResponseCode.NO_PERMISSION)
    subscription = _subscription(known, header, conn, may_broadcast=group_config.consume_broadcast_enable)
    if subscription.kind != TAG and not broker.config.enable_property_filter:
        raise switched_off(subscription.kind)
    if conn is None or header.own_place:
        return subscription
    if broker.disputes.awaits_members and not header.sys_flag & PULL_SUBSCRIPTION and (known is None or conn not in known.members):
        broker.disputes.note_unannounced(group)
    # The usual pull comes from a member of a group that agrees.
    if not broker.disputes.concerns(group) and (known is None or subscription.interest in known.variants.claims(topic)):
        return subscription
    return _in_contest(broker, conn, header, subscription)


def _subscription(
    known: ConsumerGroup[Connection] | None, header: PullMessage, conn: Connection | None, *, may_broadcast: bool
) -> Subscription:
    """The subscription that a pull carries, or else that of its consumer's heartbeat. Raises if that is unknown."""
    topic = header.topic
    if header.sys_flag & PULL_SUBSCRIPTION:
        return parse(topic, header.subscription, header.expression_type, header.sub_version)
    language = "" if conn is None else conn.language
    if known is None:
        # Its master has changed, or its proxy has restarted, and Java 4 sends its next heartbeat only after up to 30 s.
        if _filters_by_itself(header, language) and may_broadcast:
            return parse(topic, ALL_TAGS, TAG)
        raise RemoteProtocolError("the consumer's group info not exist", ResponseCode.SUBSCRIPTION_NOT_EXIST)
    own = known.subscription_of(conn, topic) if conn is not None and known.differs else None
    if (found := own or known.subscriptions.get(topic)) is None:
        raise RemoteProtocolError("the consumer's subscription not exist", ResponseCode.SUBSCRIPTION_NOT_EXIST)
    if found.version >= header.sub_version:
        return found
    # Java renews the version at a rebalance, and skips the heartbeat that tells so if another is under way. The next comes after 30 s. The
    # tags may have changed too, so the known ones could skip messages.
    if _filters_by_itself(header, language):
        return parse(topic, ALL_TAGS, TAG)
    raise RemoteProtocolError("the consumer's subscription not latest", ResponseCode.SUBSCRIPTION_NOT_LATEST)


def _in_contest(broker: BrokerProcess, conn: Connection, header: PullMessage, subscription: Subscription) -> Subscription:
    """Add to a pull's subscription how it must read, if other members of its group may want other messages."""
    group = header.consumer_group
    topic = header.topic
    known = broker.clients.consumers.get(group)
    variant = None if known is None else known.variant_of(conn)
    if variant is not None and variant.broadcasts:
        return subscription
    if topic == retry_topic(group) and broker.disputes.concerns(group):
        return subscription if variant is None else attrs.evolve(subscription, contest=broker.disputes.retry_contest(group, variant))
    # The members agree on this topic. A pull consumer may still name another filter in a pull than in its heartbeats.
    if variant is not None and topic in variant.claims and not broker.disputes.is_disputed(group, topic):
        return subscription
    is_announced = variant is not None and topic in variant.claims and variant.version >= header.sub_version
    is_told = is_announced or header.sys_flag & PULL_SUBSCRIPTION
    if not is_told and variant is None and (named := broker.disputes.unheard.subscription(conn, group, topic)) is not None:
        subscription = named
        is_told = True
    contest = broker.disputes.contest(group, topic, subscription.interest if is_told else None)
    if contest is not None and not is_told and variant is None:
        broker.disputes.unheard.ask(conn, group)
    return subscription if contest is None else attrs.evolve(subscription, contest=contest)


def note_puller(broker: BrokerProcess, conn: Connection, header: PullMessage) -> None:
    """Record which connection has pulled this queue last, for an operator who asks for the queue's owner."""
    group = header.consumer_group
    if (online := broker.clients.consumers.get(group)) is None or online.broadcasting or header.own_place:
        return
    if (former := broker.clients.pullers.note(group, header.topic, header.queue_id, conn)) is not None:
        # The former owner may get the queue back. Its next pull must then reach this function, so void the kernel's decisions for it.
        former.states[ConnectionHistory].renumber()


def _filters_by_itself(header: PullMessage, language: str) -> bool:
    """Whether the client compares each message's tag with its subscription again, so that the broker may send it all messages.

    Java's push consumer does. Go's does too, but its pulls say TAG also for SQL92, so it does not count.
    """
    return language == "JAVA" and header.sub_version > 0 and (header.expression_type or TAG) == TAG


def read(opened: OpenStore, header: PullMessage, subscription: Subscription, offset: int) -> Pull:
    """Read the matching messages from `offset` on. A retry topic's result lacks the retries of topics that were deleted or purged."""
    broker = opened.broker
    most, size = asked(header, *limits(opened, header, offset))
    source = opened.compaction if opened.compaction.used else opened.store
    began = trio.current_time()
    if (contest := subscription.contest) is None:
        pull = source.pull(header.topic, header.queue_id, offset, most, size, subscription.filter, unpacks(header))
    else:
        pull, waits = own_part(source.pull(header.topic, header.queue_id, offset, most, size, contest.filter, False), offset, contest)
        if waits:
            broker.disputes.note_wait(header.consumer_group, header.topic, header.queue_id, pull.next_offset)
    if (ms := (trio.current_time() - began) * 1000) > broker.stats.get_max_ms:
        broker.stats.get_max_ms = ms
    if pull.count and header.topic.startswith(RETRY_PREFIX) and broker.deleted.latest > 0:
        return without_deleted(pull, broker.deleted)
    return pull


def unpacks(header: PullMessage) -> bool:
    """Whether the client can take an inner batch apart. This field came with inner batches, in Java's client 5.0."""
    return header.max_msg_bytes is not None


def reads_differently(broker: BrokerProcess, topic: TopicConfig) -> bool:
    """Whether a pull of this topic may get other records than those of its queue."""
    return topic.topic_name.startswith(RETRY_PREFIX) or topic.topic_name in broker.topics.mappings or is_compacted(topic)


def asked(header: PullMessage, most: int, size: int) -> tuple[int, int]:
    """The messages and bytes that a pull asks for, within these limits."""
    if header.max_msg_bytes is not None and 0 < header.max_msg_bytes < size:
        size = header.max_msg_bytes
    return min(max(header.max_msg_nums, 1), most), size


def limits(opened: OpenStore, header: PullMessage, offset: int) -> tuple[int, int]:
    """The most messages and bytes of a pull. They are lower if the data is probably not in the page cache.

    Source: `DefaultMessageStore#isTheBatchFull`, which asks this of every message; here the first decides for all.
    """
    broker = opened.broker
    config = broker.config
    log = opened.store.log
    if log.max_phy - log.min_phy > broker.memory_reach:
        queue = opened.store.queue(header.topic, header.queue_id)
        where = None if queue is None else queue.unit(offset)
        if where is not None and log.max_phy - where[0] > broker.memory_reach:
            return config.max_transfer_count_on_message_in_disk, config.max_transfer_bytes_on_message_in_disk
    return config.max_transfer_count_on_message_in_memory, config.max_transfer_bytes_on_message_in_memory


def look(round_: Round, header: PullMessage, subscription: Subscription, offset: int) -> tuple[Pull, int]:
    """Read at an offset, and choose the response code. A slave corrects no offset: the consumer keeps it and asks the master.

    Source: `PullMessageProcessor` (offsetCheckInSlave=false). Upholds P-SLV-4.
    """
    broker = round_.broker
    opened = round_.opened
    pull = read(opened, header, subscription, offset)
    if pull.count:
        return pull, FOUND
    if pull.status is PullStatus.OFFSET_TOO_SMALL and _passes_hidden(round_, header, pull):
        return look(round_, header, subscription, pull.min_offset)
    if broker.is_slave and pull.status in NOT_HERE and (offset or pull.status is PullStatus.OFFSET_TOO_SMALL):
        # This slave lags, or has removed older files than its master. A move to its own end or start would repeat or skip messages.
        # With a master, the consumer asks there. Without one, it waits here.
        return replace(pull, next_offset=offset), RETRY if round_.replication.link_is_up else EMPTY
    if broker.is_slave and pull.status is PullStatus.NO_MATCHED_MESSAGE and subscription.filter is None:
        # Without a filter, only retries of deleted topics are left out. The consumer does not let a slave skip them, so RETRY would
        # bring the same pull at once. It waits for the next message instead.
        return pull, EMPTY
    if pull.status is PullStatus.OFFSET_OVERFLOW_BADLY:
        if (queue := opened.store.find_queue(header.topic, header.queue_id)) is not None and offset <= queue.next_offset:
            # A slave has served records that this master has appended, and does not show yet.
            return replace(pull, next_offset=offset), EMPTY
        # The move must not pass what the consumer has handled.
        changed = pull.max_offset if header.commit_offset > 0 else None
        pull = replace(pull, next_offset=_resume_at(opened, header, offset, changed))
    return pull, code_of(pull, offset)


def _passes_hidden(round_: Round, header: PullMessage, pull: Pull) -> bool:
    """Whether a slave without a master may serve its first message to a pull from a lower offset.

    It may if the earlier messages were purged or have expired by the topic's own rule, because the master has hidden them too.
    """
    broker = round_.broker
    opened = round_.opened
    # This broker was the master, and the broker group may have lost its last purge.
    if opened.identity.was_master:
        return False
    is_alone = broker.is_slave and not round_.replication.link_is_up
    return is_alone and pull.min_offset < pull.max_offset and broker.deleted.hidden_below(header.topic) > opened.store.min_phy


def _look_in_turn(
    round_: Round,
    conn: Connection,
    header: PullMessage,
    subscription: Subscription,
    throttle: Throttle,
    hold: Hold[Connection] | None = None,
) -> tuple[Pull, int]:
    """`look` for a limited or paused group. The code is `WITHHELD` if there are messages, but it is not this pull's turn.

    It reads also without a turn. So only pulls of queues with messages wait for a turn, offsets are corrected at once, and old messages
    are in memory when the turn comes.
    """
    key = (header.topic, header.queue_id)
    offset = header.queue_offset if hold is None else hold.offset
    allowed = throttle.allowance(conn, key, hold)
    pull, code = look(round_, replace(header, max_msg_nums=min(header.max_msg_nums, allowed or throttle.share)), subscription, offset)
    if pull.count and not allowed:
        return Pull(
            status=PullStatus.OFFSET_FOUND_NULL,
            next_offset=offset,
            min_offset=pull.min_offset,
            max_offset=pull.max_offset,
            slices=[],
            size=0,
            count=0,
            last_phy=-1,
        ), WITHHELD
    if pull.count:
        throttle.took(conn, key, pull.count)
    return pull, code


def _resume_at(opened: OpenStore, header: PullMessage, offset: int, changed: int | None, subscription: Subscription | None = None) -> int:
    """The offset to which a consumer at `offset` is moved. From offset `changed` on, it may have read other messages than this queue has.

    A move needs no `subscription` if the consumer has no fetched messages, or if they were deleted with their topic.
    """
    queue = opened.store.queue(header.topic, header.queue_id)
    if queue is None:
        return 0
    first = opened.compaction.min_offset(header.topic, header.queue_id)
    finished = finished_by(opened, header)
    known = opened.broker.clients.consumers.get(header.consumer_group)
    if finished is None and header.last_read is None and known is not None and known.broadcasting:
        # A filter may have skipped any number of offsets since the oldest unhandled message.
        has_filter = subscription is not None and subscription.filter is not None
        finished = 0 if has_filter else max(0, offset - FETCHED_MAX)
    return resume_at(offset, first, queue.max_offset, changed, finished)


def suggestion(round_: Round, header: PullMessage, pull: Pull) -> int:
    """The broker id to pull from next: a slave if the consumer reads outside the page cache, otherwise the master.

    Source: `PullMessageProcessor#composeResponseHeader`.
    """
    broker = round_.broker
    if pull.last_phy < 0 or round_.opened.store.log.max_phy - pull.last_phy <= broker.memory_reach:
        return 0
    if not broker.config.slave_read_enable or header.consumer_group in broker.throttles.table:  # a second broker would double its rate
        return 0
    group = broker.groups.get(header.consumer_group)
    wanted = 1 if group is None else group.which_broker_when_consume_slowly
    return broker.config.broker_id if broker.is_slave else round_.replication.busy_suggestion(wanted)


def code_of(pull: Pull, offset: int) -> int:
    """The response code for a read at `offset`. See `CODES`."""
    if offset and pull.status in NO_QUEUE:
        return MOVED
    return CODES[pull.status]


def answer(round_: Round, conn: Connection, command: Command, header: PullMessage, pull: Pull, code: int) -> bytes:
    """Encode the answer to a pull, and record it: the consumer's next offset, the statistics, and that its offset was accepted."""
    broker = round_.broker
    if header.consumer_group in conn.states[ConnectionHistory].trail_groups or in_doubt(broker, header.topic):
        mark_served(round_.opened, conn, header)
    key = f"{header.topic}@{header.consumer_group}"
    broker.offsets.pulled.note(key, header.queue_id, pull.next_offset)
    if pull.count:
        broker.stats.pulled(key, pull.count, pull.size)
    else:
        broker.stats.missed += 1
    return (header.answer if type(header) is PartPull else pull_answer)(
        command,
        code,
        pull.status,
        suggestion(round_, header, pull),
        pull.next_offset,
        pull.min_offset,
        pull.max_offset,
        pull.slices,
        pull.size,
    )


def _told_of_reset(opened: OpenStore, command: Command, header: PullMessage, offset: int, *, held: bool = False) -> bytes | None:
    """The answer that announces a pending reset, or None if there is none or it is complete.

    A slave sends the consumer to the master. A `held` pull is older than the reset, and its consumer may have stopped waiting. So such a
    pull never completes the reset.
    """
    broker = opened.broker
    group = header.consumer_group
    topic = header.topic
    queue_id = header.queue_id
    if not broker.offsets.reset_pending(group, topic, queue_id):
        return None
    known = broker.clients.consumers.get(group)
    if header.own_place and known is not None and known.members and topic in known.subscriptions:
        # A reader with its own position uses the group's name. It would use up the reset, and the group's member would never move.
        return None
    if broker.is_slave:
        return _moved_answer(opened, command, header, offset, OFFSET_RESET, RETRY)
    # Open the queue before the reset is counted as announced. That may raise `NotInMemory`, and then this handler runs again.
    opened.store.queue(topic, queue_id)
    is_plain_pull = header.sys_flag & (PULL_SUBSCRIPTION | PULL_COMMIT_OFFSET | PULL_LITE) == PULL_SUBSCRIPTION
    application_chooses = is_plain_pull and header.last_read is None and (known is None or not known.is_push)
    reset = broker.offsets.tell_reset(group, topic, queue_id, None if held else offset, only_once=application_chooses)
    return None if reset is None else _moved_answer(opened, command, header, reset, OFFSET_RESET)


def _moved_answer(opened: OpenStore, command: Command, header: PullMessage, offset: int, remark: str, code: int = MOVED) -> bytes:
    """An answer without messages that tells the consumer to go on at `offset`. `remark` names the reason."""
    queue = opened.store.queue(header.topic, header.queue_id)
    low, high = (0, 0) if queue is None else (queue.min_offset, queue.max_offset)
    return (header.answer if type(header) is PartPull else pull_answer)(command, code, remark, 0, offset, low, high, (), 0)


# ------------------------------------------------------------------------------------------------------------------- holding


def hold_ms(config: BrokerConfig, header: PullMessage) -> int:
    """How long a pull may be held.

    Some clients send the time in nanoseconds (ref:protocol#T16): the cap makes that harmless.
    """
    return min(header.suspend_timeout_millis, config.hold_ms_max) if config.long_polling_enable else config.short_polling_time_mills


def lean(command: Command) -> Command:
    """A copy of the request with only what the answer needs. A request may have some MB, and many may wait."""
    return Command(command.code, command.opaque, command.flag, command.language, command.version, serialize=command.serialize)


def _hold(round_: Round, conn: Connection, command: Command, header: PullMessage, pull: Pull) -> bool:
    """Hold the pull until a message arrives. Returns False if it may not wait, or at the limit of held pulls."""
    broker = round_.broker
    wait_ms = hold_ms(broker.config, header)
    if wait_ms <= 0:
        return False
    if broker.is_slave and round_.replication.link_is_up and pull.status in NOT_HERE and header.queue_offset:
        # The master may have these messages. A full long poll at this slave would keep the consumer from asking there.
        wait_ms = min(wait_ms, ELSEWHERE_MS)
    return broker.holds.hold(_new_hold(round_, conn, command, header, wait_ms))


def _line_up(round_: Round, conn: Connection, command: Command, header: PullMessage, throttle: Throttle) -> bool:
    """`_hold` for a pull that waits for its group's turn."""
    broker = round_.broker
    wait_ms = throttle.wait_ms(hold_ms(broker.config, header) if header.sys_flag & PULL_SUSPEND else 0)
    if wait_ms <= 0 or not broker.holds.hold(hold := _new_hold(round_, conn, command, header, wait_ms)):
        return False
    throttle.line_up(hold)
    return True


def _new_hold(round_: Round, conn: Connection, command: Command, header: PullMessage, wait_ms: int) -> Hold[Connection]:
    """Make the entry for a pull that waits up to `wait_ms`. A long filter makes it weigh more."""
    broker = round_.broker
    deadline = trio.current_time() + wait_ms / 1000
    header = replace(header, last_read=None, proxy_froward_client_id=None)
    request = HeldPull(round_, lean(command), header, broker.deleted.seen.get(header.topic, 0), broker.divergences.added)
    weight = 1 + len(header.subscription or "") // CHARS_A_HOLD
    return Hold(conn, (header.topic, header.queue_id), header.queue_offset, deadline, request, weight)


class HeldPull(Struct):
    """A pull that waits. It keeps only the fields that it needs: a request may have some MB, and a hundred thousand may wait."""

    round: Round
    command: Command
    header: PullMessage
    deleted_ms: int
    """When its topic was deleted last, or 0. A later time in `DeletedTopics.seen` shows a deletion during the wait."""
    divergences: int
    """`Divergences.added` when its offset was checked."""

    def look(self, hold: Hold[Connection], *, final: bool = False) -> bool:
        """Run the pull again after messages have arrived or the topic was deleted. Returns whether it was answered."""
        try:
            frame = _run_again(self, hold, final=final)
        except Exception as error:
            frame = held_refusal(self.command, error)
        if frame is None:
            return False
        hold.conn.post(frame, soon=False)
        return True

    def end(self, hold: Hold[Connection]) -> None:
        """Answer the pull now, with or without messages."""
        answered = self.look(hold, final=True)
        assert answered


def held_refusal(command: Command, error: Exception) -> bytes:
    """The error answer for a held pull or pop that failed. The failure affects only its client, as for any other request.

    A failed disk or a failed assertion is raised instead, and stops the broker.
    """
    if isinstance(error, (DiskFailed, AssertionError)):
        raise error
    return failure(command, error) or b""


def _run_again(held: HeldPull, hold: Hold[Connection], *, final: bool) -> bytes | None:
    """The answer to a held pull, or None if it waits on. With `final` its time is over, and it gets an answer in any case."""
    round_ = held.round
    broker = round_.broker
    opened = round_.opened
    command = held.command
    header = held.header
    deleted_ms = broker.deleted.seen.get(header.topic, 0)
    if deleted_ms > held.deleted_ms:
        # The topic was deleted while the pull waited. In a new topic of that name, its offset would skip the first messages.
        if hold.offset and broker.is_slave:
            return _moved_answer(opened, command, header, hold.offset, OTHER_HISTORY, RETRY)
        if hold.offset:
            note_correction(
                broker, hold.conn, header, kind="pull", asked=hold.offset, given=(first := _resume_at(opened, header, hold.offset, 0))
            )
            return _moved_answer(opened, command, header, first, OTHER_HISTORY)
        if header.topic not in broker.topics and not final:
            # The offset would skip nothing, so the pull waits on: the topic may be created again.
            return None
        held.deleted_ms = deleted_ms
    if held.divergences != broker.divergences.added:
        # While the pull waited, this broker has learned of a loss, as a slave does when it joins a new master. Nobody has checked the
        # offset against that, so the consumer must ask again.
        return _moved_answer(opened, command, header, hold.offset, OTHER_HISTORY, RETRY)
    if type(header) is PartPull and header.topic in broker.topics.mappings:
        # Raises if this queue of a static topic has moved to another broker group while the pull waited.
        led_parts(broker.topics.mappings[header.topic], header.logical_id)
    subscription = check(opened, header, hold.conn)
    if broker.offsets.resets and (reset := _told_of_reset(opened, command, header, hold.offset, held=True)) is not None:
        return reset
    throttle = broker.throttles.get(header.consumer_group) if broker.throttles.table else None
    while True:
        if throttle is None:
            pull, code = look(round_, header, subscription, hold.offset)
        else:
            pull, code = _look_in_turn(round_, hold.conn, header, subscription, throttle, hold)
            if code == WITHHELD:
                throttle.hold_back(hold, final=final)
                code = EMPTY
        if code == RETRY and hold.offset < pull.next_offset:
            # The filter has rejected all that was read. The pull moves on, so that the next arrival does not read it again.
            hold.offset = pull.next_offset
            if pull.next_offset < pull.max_offset and not final:
                # One read scans a limited number of units, and more are left. After a costly read, another would delay all other
                # clients. So the pull is answered, and the consumer asks again at once.
                if subscription.kind != TAG or pull.effort:
                    return answer(round_, hold.conn, command, header, pull, code)
                continue
        if code in (EMPTY, RETRY) and not final:
            return None
        return answer(round_, hold.conn, command, header, pull, code)
