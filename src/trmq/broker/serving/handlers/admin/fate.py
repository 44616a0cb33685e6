"""The handler of TRMQ_GET_MESSAGE_FATE: tells for each consumer group what has become of one message. It changes nothing.

The *original* is the message's record in its own topic. A *copy* is a retry, a dead letter or a resent dead letter of it. A `Standing` is
one group's state for one such record, such as waiting, in work or passed. It comes from offsets and leases. A `Detour` says why a message
is not in its topic, for example because it is a timer or a half message.

A record is named by its queue and offset, and the key index finds its copies by their UNIQ_KEY. Both are the same on each broker of a
broker group, unlike the store host. docs/internals/fate.md has the rules.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

import trio

from trmq.broker.base.turns import Work
from trmq.broker.features.lite.service import loan_place
from trmq.broker.features.pop.journal import record_at
from trmq.broker.features.pop.progress import Place, Progress
from trmq.broker.features.retention.subscribers import reads_since_ms
from trmq.broker.services.access.guard import allows
from trmq.broker.services.access.policy import Need, on_group, on_topic
from trmq.broker.services.access.visibility import GroupView
from trmq.broker.services.clients.subscription import Subscription
from trmq.broker.serving.reports.detours import detour_of, due_ms, is_unfinished, with_key
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.common.record import decode_record, encode_record
from trmq.errors import RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log.base.cold_reads import read_in_steps
from trmq.message import (
    DEAD_LETTER_ID,
    DEAD_LETTER_REASON,
    DLQ_PREFIX,
    LITE_OFFSET,
    LITE_SINCE,
    LITE_TOPIC,
    REAL_TOPIC,
    RETRY_PREFIX,
    RETRY_TOPIC,
    SCHEDULE_TOPIC,
    TAGS,
    TIMER_DEL_UNIQKEY,
    TIMER_TOPIC,
    UNIQ_KEY,
    StoredMessage,
    encode_properties,
    tags_code,
)
from trmq.remoting import Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import encode_in_steps
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.fate import Doubt, GetMessageFate, MessageFate, Standing, by_offsets, origin_of, retry_topics
from trmq.wire.lite import BIND_TOPIC
from trmq.wire.names import is_system_group
from trmq.wire.visible_names import HIDDEN_GROUPS
from trmq.wire.waiting import WAITING_TOPICS

T = TypeVar("T")
FILTER_CHARS_MAX = 200
NO_INDEX = (
    "The broker has no key index, so it cannot find retries, dead letters and delivered scheduled messages: set messageIndexEnable=true."
)


def message_fate(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with what has become of one message in each consumer group, as far as the caller's rights allow."""
    broker = round_.broker
    opened = round_.opened
    header = command.header(GetMessageFate)
    opened.check_committed()

    def may(need: Need) -> bool:
        return not broker.guard.limits(command) or allows(broker.guard.caller(command), need, conn)

    view = GroupView(broker.guard, conn, command, broker.config.broker_cluster_name)
    body = yield from _Inquiry(opened, header, may).run(view)
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(body)))


class _Inquiry:
    """Builds the answer to one request, in steps. `may` tells whether the request's user has a right."""

    def __init__(self, opened: OpenStore, header: GetMessageFate, may: Callable[[Need], bool]) -> None:
        self._broker = opened.broker
        self._opened = opened
        self._header = header
        self._topic = header.topic
        self._may = may
        self._fate = MessageFate(unknown=[NO_INDEX] if opened.store.index is None else [])
        self._knows_leases = False

    def run(self, view: GroupView) -> Work[MessageFate]:
        """Find the original, the topic's groups in `view` and the copies, and judge each group."""
        fate = self._fate
        topic = self._topic
        original = yield from self._original()
        groups = yield from self._groups(original)
        fate.groups = yield from view.among(groups)
        if len(fate.groups) < len(groups):
            fate.unknown.append(HIDDEN_GROUPS)
        if original is not None:
            first = yield from self._read(partial(self._opened.compaction.min_offset, topic, original.queue_id))
            fate.ahead = max(0, original.queue_offset - first)
            fate.expired = original.queue_offset < first
        # Some copies lie in topics that all groups share, so they are searched only once: dead letters that were resent to the topic
        # itself, and retries that wait for their delay. The key is the topic to which they go.
        shared: dict[str, list[StoredMessage]] = {}
        for copy in (yield from self._copies(topic, lambda one: DEAD_LETTER_ID in one.properties)):
            shared.setdefault(topic, []).append(copy)
        for system_topic in SCHEDULE_TOPIC, TIMER_TOPIC:
            for copy in (yield from self._copies(system_topic, lambda one: one.properties.get(RETRY_TOPIC) == topic)):
                shared.setdefault(copy.properties.get(REAL_TOPIC, ""), []).append(copy)
        self._knows_leases = yield from self._wait_for_leases()
        pace = Pace()
        for group in fate.groups:
            fate.standings += yield from self._standings(group, original, shared)
            if pace.due():
                yield
        return fate

    def _read(self, read: Callable[[], T]) -> Work[T]:
        """Return the result of `read`, after waiting for a cold read or a `WouldBlock` if necessary."""
        while True:
            try:
                return (yield from read_in_steps(self._opened.store.disk, read, is_patient=False))
            except WouldBlock as blocked:
                yield blocked.over

    def _wait_for_leases(self) -> Work[bool]:
        """Wait a short time for the pop journal to be read. Returns whether this broker knows the leases."""
        try:
            yield from self._read(self._opened.pops.check)
        except RemoteProtocolError:  # a slave, or a new master with a long journal
            return False
        return True

    # --- the records

    def _copies(self, topic: str, wanted: Callable[[StoredMessage], bool]) -> Work[list[StoredMessage]]:
        """Return the `wanted` records of a topic that have the message's UNIQ_KEY, newest first. Empty if the request has no key."""
        if not (key := self._header.key):
            return []
        return (
            yield from with_key(
                self._opened.store, self._broker.deleted, topic, key, lambda one: one.properties.get(UNIQ_KEY) == key and wanted(one)
            )
        )

    def _original(self) -> Work[StoredMessage | None]:
        """Return the message's record in its own topic, if this broker has it. For a message that has not arrived there, set the detour."""
        header = self._header
        topic = self._topic
        if header.find_original:
            found = yield from self._copies(topic, lambda one: DEAD_LETTER_ID not in one.properties)
            return found[0] if found else None
        if header.stored_in is None:
            return None
        given = yield from self._read(partial(self._given, header.stored_in))
        if given.topic == topic:
            return given

        def is_same(one: StoredMessage) -> bool:  # a Java program may send one `Message` again, with its key
            return one.born_ms == given.born_ms and one.reconsume_times == given.reconsume_times

        # The request names a record in a system topic: a timer or a half message. Gather its other records there, and its recalls.
        records = [given]
        for system_topic in WAITING_TOPICS:
            own = yield from self._copies(system_topic, lambda one: one.properties.get(REAL_TOPIC) == topic)
            records += [one for one in own if (is_same(one) or TIMER_DEL_UNIQKEY in one.properties) and one.phy_offset != given.phy_offset]
        detour = detour_of(self._opened, sorted(records, key=lambda one: -one.phy_offset))
        # Search the topic itself last, because the message may be delivered during the searches above.
        delivered = yield from self._copies(topic, lambda one: is_same(one) and one.phy_offset > given.phy_offset)
        self._fate.detour = None if delivered else detour
        return delivered[-1] if delivered else None

    def _given(self, stored_in: str) -> StoredMessage:
        """Read the record that the request names by its queue and offset. Raises `RemoteProtocolError` if this broker lacks it.

        For an expired record of the topic itself, the result is a placeholder with size 0. It has only the topic, the queue and the offset.
        """
        store = self._opened.store
        queue_id = self._header.queue_id
        offset = self._header.offset
        if stored_in != self._topic and stored_in not in WAITING_TOPICS:
            raise RemoteProtocolError(
                "the request's field storedIn must be the same as its field topic, or a system topic in which messages wait for their "
                "delivery",
                ResponseCode.INVALID_PARAMETER,
            )
        queue = store.queue(stored_in, queue_id)
        if queue is not None and 0 <= offset < queue.max_offset:
            record = record_at(store, stored_in, queue_id, offset) if offset >= queue.min_offset else None
            if record is None and stored_in == self._topic:
                return StoredMessage(
                    topic=stored_in,
                    queue_id=queue_id,
                    queue_offset=offset,
                    phy_offset=0,
                    body=b"",
                    properties={},
                    flag=0,
                    sys_flag=0,
                    body_crc=0,
                    born_ms=0,
                    born_host=("", 0),
                    store_ms=0,
                    store_host=("", 0),
                    reconsume_times=0,
                    prepared_offset=0,
                    size=0,
                )
            if record is not None:
                message = decode_record(record, check_crc=False)
                is_named = self._header.key in (None, message.properties.get(UNIQ_KEY))
                if is_named and self._topic in (stored_in, message.properties.get(REAL_TOPIC)):
                    return message
        remark = (
            f"this broker does not have the requested message of {self._topic} at offset {offset} of queue {queue_id}: look it up again "
            "by its id or key"
        )
        raise RemoteProtocolError(remark, ResponseCode.QUERY_NOT_FOUND)

    # --- the groups

    def _groups(self, original: StoredMessage | None) -> Work[list[str]]:
        """Return the groups that consume the topic, sorted and without system groups.

        They have offsets in it, have begun without one, or subscribe to it now. For a message of a lite topic, the groups that are bound to
        the parent topic count too.
        """
        broker = self._broker
        topic = self._topic
        mark = f"{self._topic}@"
        pace = Pace()
        found = set((yield from broker.offsets.groups_of(topic)))
        for key in list(broker.offsets.began):
            if key.startswith(mark):
                found.add(key.removeprefix(mark))
            if pace.due():
                yield
        for name, known in list(broker.clients.consumers.items()):
            if topic in known.subscriptions:
                found.add(name)
            if pace.due():
                yield
        for name, config in list(broker.groups.table.items()) if original is not None and LITE_SINCE in original.properties else ():
            if config.attributes.get(BIND_TOPIC) == topic:
                found.add(name)
            if pace.due():
                yield
        return sorted(name for name in found if not is_system_group(name))

    def _standings(self, group: str, original: StoredMessage | None, shared: dict[str, list[StoredMessage]]) -> Work[list[Standing]]:
        """Return a group's state for the original, and for the group's newest copy if that is newer than the original.

        `shared` has the copies that `run` has found for all groups.
        """
        broker = self._broker
        topic = self._topic
        if (doubt := self._doubt(group)) is not None:
            return [Standing(group, "unknown", doubt=doubt)]
        waiting = [one for one in shared.get(RETRY_PREFIX + group, ())[:2] if is_unfinished(self._opened, one)]
        copies = [*shared.get(topic, ())[:1], *waiting]
        for name in (*retry_topics(group, topic), DLQ_PREFIX + group):
            # `%RETRY%GROUP_TOPIC` may also be the retry topic of another group, whose name is GROUP_TOPIC. So a name that does not end with
            # this group's counts only if this group has offsets there.
            is_own = name.endswith(f"%{group}") or bool(broker.offsets.queues_of(group, name))
            if name in broker.topics and is_own:
                copies += (yield from self._copies(name, lambda one: origin_of(one.topic, one.properties) in (topic, one.topic)))[:1]
        found = [] if original is None else [(yield from self._read(partial(self._standing, group, original)))]
        newest = max(copies, key=lambda one: one.phy_offset, default=None)
        if newest is not None and (original is None or newest.phy_offset > original.phy_offset):
            found.append((yield from self._read(partial(self._standing, group, newest))))
            found[-1].is_copy = True
        return found

    def _doubt(self, group: str) -> Doubt | None:
        """Return why the group's state cannot be told, or None."""
        known = self._broker.clients.consumers.get(group)
        if not self._may(on_group(("Get",), group)):
            return "denied"
        if known is not None and known.broadcasting:
            return "broadcasting"
        return "static" if self._topic in self._broker.topics.mappings else None

    def _standing(self, group: str, message: StoredMessage) -> Standing:
        """Return the group's state for one record, which is the original or a copy."""
        known = self._broker.clients.consumers.get(group)
        subscription = None if known is None else known.subscriptions.get(self._topic)
        one = Standing(group, "unknown", stored_ms=message.store_ms, log_offset=message.phy_offset, retries=message.reconsume_times)
        one.online = known is not None
        one.resent = DEAD_LETTER_ID in message.properties
        one.pops = known is not None and known.consume_type == "CONSUME_POP"
        one.filter = None if subscription is None else (subscription.data.sub_string or "*")[:FILTER_CHARS_MAX]
        if message.topic in WAITING_TOPICS:
            one.at_ms = due_ms(self._opened.store, message)
            one.state = "retry"
        elif message.topic == DLQ_PREFIX + group != self._topic:
            one.state = "dead"
            one.at_ms = message.store_ms
            one.reason = message.properties.get(DEAD_LETTER_REASON) if self._may(on_topic(("Get", "Sub"), message.topic)) else None
        elif (
            (config := self._broker.groups.get(group)) is not None and BIND_TOPIC in config.attributes and LITE_SINCE in message.properties
        ):
            self._in_lite_topic(one, message)
        elif not self._in_queue(one, message) and message.topic == self._topic and _rejects(subscription, message):
            one.state = "filtered"
            one.behind = None
        return one

    def _in_queue(self, one: Standing, message: StoredMessage) -> bool:
        """Fill in `one` from the group's offsets or leases in the message's queue. Returns whether the group has a lease of the message."""
        broker = self._broker
        opened = self._opened
        offsets = self._broker.offsets
        offset = message.queue_offset
        place = Place(one.group, message.topic, message.queue_id)
        known = broker.clients.consumers.get(one.group)
        first = opened.compaction.min_offset(place.topic, place.queue_id)
        queue = opened.store.find_queue(place.topic, place.queue_id)
        if (moved_ms := offsets.rewound.get(f"{place.topic}@{one.group}", 0)) > message.store_ms:
            one.moved_ms = moved_ms
        from_first = known is not None and known.consume_from_where == "CONSUME_FROM_FIRST_OFFSET"
        since_ms = reads_since_ms(broker.topics, broker.groups, offsets, one.group, place.topic) or 0
        one.began_later = not from_first and since_ms > message.store_ms > 0
        progress = opened.pops.table.get(place)
        if progress is not None and queue is not None and opened.pops.states.is_unmoved(progress, queue):
            one.pops = True
            return self._by_leases(one, progress, offset, first)
        pulled = (offsets.pulled.query(*place) or 0) if one.online and not one.pops else 0
        one.state, one.behind = by_offsets(offset, first, offsets.query(*place), pulled)
        # The group's offset stays at its oldest lease. So a message that seems to wait may be popped or finished already.
        if one.pops and not self._knows_leases and one.state == "waiting":
            one.state = "unknown"
            one.behind = None
            one.doubt = "leases"
        return False

    def _by_leases(self, one: Standing, progress: Progress, offset: int, first: int) -> bool:
        """Fill in `one` for a group that pops. Returns whether the message has a lease and has not expired.

        `first` is the lowest offset that the queue still has.
        """
        lease = progress.leases.get(offset)
        now = trio.current_time()
        if lease is None or offset < first:
            one.state, one.behind = by_offsets(offset, first, progress.next if lease is None else offset, 0)
            if one.behind is not None:
                one.behind += len(progress.leases)
            return False
        one.at_ms = self._opened.store.now_ms() + round((lease.until - now) * 1000)
        if offset in progress.due or lease.given_back or lease.until <= now:
            one.state = "retry"
            one.retries = one.retries + lease.counted
        else:
            one.state = "in_work"
            one.retries = one.retries + lease.times - 1
            one.certain = lease.holder != 0
            one.at_ms = None if lease.holder else one.at_ms  # the lease lasts while its holder lives
        return True

    def _in_lite_topic(self, one: Standing, message: StoredMessage) -> None:
        """Fill in `one` from the group's position and leases in the message's lite topic."""
        lite = self._opened.lite
        name = message.properties.get(LITE_TOPIC, "")
        offset = int(message.properties[LITE_OFFSET])
        head = lite.index.head(self._topic, name)
        loan = lite.loans.get(loan_place(one.group, self._topic, name))
        one.pops = True
        one.filter = "*"
        # The message's lite topic has expired. If a lite topic of that name exists, it has begun again at offset 0.
        if head is None or str(head.since) != message.properties[LITE_SINCE]:
            one.state = "expired"
        elif loan is not None and offset in loan.leases:
            self._by_leases(one, loan, offset, 0)
        else:
            is_acked = offset in lite.index.acked(one.group, self._topic, name, head)
            position = offset + 1 if is_acked else lite.index.position(one.group, self._topic, name, head)
            one.state, one.behind = by_offsets(offset, 0, position, 0)


def _rejects(subscription: Subscription | None, message: StoredMessage) -> bool:
    """Whether the group's filter keeps the message from its consumers. An expired message has no properties to judge."""
    if subscription is None or not message.size:
        return False
    try:
        wanted = subscription.filter
    except RemoteProtocolError:  # the broker refuses the group's pulls, so the message waits
        return False
    if wanted is None:
        return False
    if wanted.accepts is None:
        tag = message.properties.get(TAGS)
        texts = subscription.data.tags_set
        return tag not in texts if texts else tags_code(tag) not in (wanted.codes or ())
    # This filter judges encoded records. So build a record that has only the message's properties.
    host = bytes(8)
    record = encode_record(
        topic=b"T",
        queue_id=0,
        queue_offset=0,
        phy_offset=0,
        body=b"",
        properties=encode_properties(message.properties),
        flag=0,
        sys_flag=0,
        born_ms=0,
        born_host=host,
        store_ms=0,
        store_host=host,
    )
    return not all(wanted.accepts([memoryview(record)]))
