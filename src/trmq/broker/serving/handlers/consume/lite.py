"""The handlers for consumers of lite topics: subscribe, unsubscribe, pop, ack, and change the invisible time. See `broker.features.lite`.

A lite topic is a named, ordered series of messages inside a *parent topic*. A group is *bound* to one parent topic. A *wildcard* group gets
all its lite topics. In an *exclusive* group, each lite topic has one subscriber, and a later subscriber *takes it over*. A *position* is a
group's committed offset in a lite topic. A *loan* has the group's leases there.

Source: ref:features#lite; `LiteSubscriptionCtlProcessor`, `PopLiteMessageProcessor`, `AckMessageProcessor#ackLite`.

Upholds P-LITE-1, P-LITE-2, P-LITE-3.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from functools import partial

import attrs
import trio

from trmq.broker.base.commit.pending_acks import AckAnswer
from trmq.broker.base.turns import Work, patiently
from trmq.broker.features.lite.index import first_unfinished
from trmq.broker.features.lite.search import LiteSearch
from trmq.broker.features.lite.service import A_STEP, LiteTopics, loan_place
from trmq.broker.features.lite.subscribers import Subscriber, hold_key
from trmq.broker.features.pop.progress import Progress
from trmq.broker.features.pop.service import Pops
from trmq.broker.services.clients.holds import Hold, QueueKey
from trmq.broker.services.clients.throttles import Throttle
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.topics import TopicTable, width
from trmq.errors import DiskFull, RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log import Store
from trmq.message import READ
from trmq.remoting import Answer, Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire import lite as wire
from trmq.wire.bodies import decode_in_steps
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.pop import AckMessage, ChangeInvisibleTime, ChangeInvisibleTimeResponse, PopMessageResponse, PoppedMessage
from trmq.wire.lite import LiteSubscription, LiteSubscriptions, NotifyUnsubscribeLite, OffsetOption, PopLiteMessage
from trmq.wire.pop import MESSAGES_MAX, ORDERLY, Handle

from .pop import NOTHING, changed_invisible_ms, check_invisible_time, invalid
from .pull import held_refusal, lean

CLIENT_ID_CHARS_MAX = 255
FROM_THE_START = OffsetOption("POLICY", wire.POLICY_MIN)


def parent_topic(topics: TopicTable, topic: str) -> TopicConfig:
    """Return the configuration of a parent topic. Raises `RemoteProtocolError` if the topic is missing, or is not of the type LITE."""
    config = topics.get(topic)
    if config is None:
        remark = f"topic[{topic[:127]}] not exist, apply first please! Create the topic with the attribute message.type=LITE"
        raise RemoteProtocolError(remark, ResponseCode.TOPIC_NOT_EXIST)
    if config.attributes.get("message.type") != "LITE":
        raise invalid(f"topic {topic} has no lite topics: give it the attribute message.type=LITE")
    return config


def bound_group(groups: GroupTable, group: str, topic: str | None = None) -> Mapping[str, str]:
    """Return a group's attributes. Raises `RemoteProtocolError` unless the group is bound to `topic`, or with None to any topic."""
    config = groups.get(group)
    remedy = f"the attribute {wire.BIND_TOPIC}={(topic or 'TOPIC')[:127]}"
    if config is None:
        complaint = f"subscription group {group[:255]} does not exist: create it with {remedy}"
        raise RemoteProtocolError(complaint, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    if not (bound := config.attributes.get(wire.BIND_TOPIC)) or topic not in (None, bound):
        raise invalid(f"group {group} is not bound to this parent topic: give it {remedy}")
    return config.attributes


def _check_reader(opened: OpenStore, group: str, topic: str, client_id: str, code: ResponseCode) -> Mapping[str, str]:
    """Check that the client may read the parent topic's lite topics now, and return its group's attributes.

    Raises `RemoteProtocolError`. `code` is the response code for a reader without permission.
    """
    broker = opened.broker
    config = parent_topic(broker.topics, topic)
    attributes = bound_group(broker.groups, group, topic)
    if not 0 < len(client_id) <= CLIENT_ID_CHARS_MAX:
        raise invalid(f"clientId must have 1 to {CLIENT_ID_CHARS_MAX} characters")
    may_read = broker.readable and config.perm & READ and not broker.groups.forbids_reading(group, topic)
    if not may_read or not broker.groups.table[group].consume_enable:
        raise RemoteProtocolError(
            f"group {group} may not read {topic}: check the group's consumeEnable, and the perm of topic and broker", code
        )
    opened.lite.check()
    return attributes


# --- subscriptions


def control(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Apply the request's changes of subscriptions, in their order. After a refusal, the changes before it stay in effect."""
    entries = (yield from decode_in_steps(command.body, LiteSubscriptions)).subscription_set if command.body else []
    if not entries:
        raise RemoteProtocolError("the body has no subscriptionSet: send at least one entry", ResponseCode.ILLEGAL_OPERATION)
    for number, entry in enumerate(entries):
        if number:
            yield
        yield from (_subscribe if entry.action.endswith("ADD") else _unsubscribe)(round_, conn, entry)
    return encode_response(command, ResponseCode.SUCCESS)


def _subscribe(round_: Round, conn: Connection, entry: LiteSubscription) -> Work[None]:
    """Subscribe a client to the lite topics of one entry.

    PARTIAL_ADD adds names, and may move the group's position in each. COMPLETE_ADD is the client's complete list, so it also removes the
    names that it lacks. In an exclusive group, a new subscription takes a lite topic over. A name that is only listed again does not take
    it from a later subscriber.
    """
    broker = round_.broker
    opened = round_.opened
    attributes = _check_reader(opened, entry.group, entry.topic, entry.client_id, ResponseCode.ILLEGAL_OPERATION)
    wildcard = wire.WILDCARD in attributes
    complete = entry.action == "COMPLETE_ADD"
    if wildcard and not complete:
        complaint = (
            f"group {entry.group} gets all lite topics (attribute {wire.WILDCARD}), so it cannot add or remove single lite topics: use "
            "the action COMPLETE_ADD"
        )
        raise RemoteProtocolError(complaint, ResponseCode.ILLEGAL_OPERATION)
    subscribers = opened.lite.subscribers
    count_max = broker.config.max_lite_subscription_count
    names = {} if wildcard else _with_times(entry)
    one = yield from _subscriber(opened, conn, entry, wildcard=wildcard)
    pace = Pace()
    exclusive = attributes.get(wire.MODEL) == "Exclusive"
    reset = attributes.get(wire.RESET_ON_TAKEOVER) == "true"
    was_in_step = one.in_step
    one.in_step |= complete
    for name in list(one.names) if complete else ():
        if name not in names:
            subscribers.remove(one, name)
        if pace.due():
            yield
    for name, given_ms in names.items():
        if (problem := wire.check_lite_topic(name)) is not None:
            raise invalid(problem)
        # A client that sends no times repairs a lost subscription only by its next complete list. If its previous list is still in effect
        # (`in_step`), a further name in this one is such a subscription, and counts as new.
        is_repair = entry.trmq_since_ms is None and was_in_step and one.in_step and name not in one.names
        is_new = not complete or is_repair
        since_ms = max(given_ms or (broker.now_ms() if is_new else 0), one.names.get(name, 0))
        if exclusive and not is_new and _is_superseded(opened.lite, one, name, since_ms):
            # Another member has subscribed later. This client has missed the notice of that takeover, or its own subscription came too
            # late.
            _evict(opened.lite, one, name, listed=True)
        else:
            since_ms = yield from _take_over(opened, one, name, since_ms, exclusive, reset=reset)
            if not complete and entry.offset_option is not None:
                yield from patiently(partial(_move, opened, one, name, entry.offset_option))
                # The move may have waited, and another member may have taken the name meanwhile.
                since_ms = yield from _take_over(opened, one, name, since_ms, exclusive, reset=False)
            # The subscriber may have left or timed out while this request yielded.
            if subscribers.is_member(one):
                subscribers.add(one, name, count_max, since_ms)
        if pace.due():
            yield
    broker.holds.look_again(one.key)


def _with_times(entry: LiteSubscription) -> dict[str, int]:
    """Return each name of the entry with the time (ms) at which the client subscribed to it. 0 is an unknown time."""
    names = entry.lite_topic_set or []
    times = entry.trmq_since_ms
    if times is None:
        return dict.fromkeys(names, 0)
    if len(times) != len(names):
        raise invalid(f"trmqSinceMs has {len(times)} times for {len(names)} lite topics: give one for each, or leave it out")
    return dict(zip(names, times, strict=True))


def _subscriber(opened: OpenStore, conn: Connection, entry: LiteSubscription, *, wildcard: bool) -> Work[Subscriber]:
    """Return the client's `Subscriber`, with `conn` as its connection. Create one if the client has none."""
    broker = opened.broker
    subscribers = opened.lite.subscribers
    while (one := subscribers.heard(entry.group, entry.client_id, trio.current_time())) is not None:
        if (one.topic, one.sweep is not None) == (entry.topic, wildcard):
            one.conn = conn
            return one
        # The group is bound to another topic now, or its wildcard attribute has changed. Remove the old subscriber in steps.
        subscribers.leave(one, A_STEP)
        yield
    one = Subscriber(entry.group, entry.topic, entry.client_id, conn, OrderedDict(), seen=trio.current_time())
    config = parent_topic(broker.topics, entry.topic)
    queues = width(config) if wildcard else None
    subscribers.join(one, queues, broker.config.max_lite_subscription_count)
    opened.lite.joined.set()
    return one


def _rivals(lite: LiteTopics, one: Subscriber, name: str) -> list[Subscriber]:
    """Return the other members of the group that subscribe to this lite topic."""
    return [other for other in lite.subscribers.of(one.topic, name) if other.group == one.group and other is not one]


def _is_superseded(lite: LiteTopics, one: Subscriber, name: str, since_ms: int) -> bool:
    """Whether another member has subscribed later. A subscription of unknown time counts as the oldest."""
    return any(not since_ms or other.names[name] > since_ms for other in _rivals(lite, one, name))


def _evict(lite: LiteTopics, one: Subscriber, name: str, *, listed: bool = False) -> None:
    """End a client's subscription to a lite topic that another member takes or has taken over, and notify the client.

    `listed` says that the notice answers a complete list that still had the name.
    """
    lite.subscribers.remove(one, name)
    one.in_step = False
    one.conn.oneway(RequestCode.NOTIFY_UNSUBSCRIBE_LITE, NotifyUnsubscribeLite(name, one.group, one.client_id, listed or None))


def _take_over(opened: OpenStore, one: Subscriber, name: str, since_ms: int, exclusive: bool, *, reset: bool) -> Work[int]:
    """In an exclusive group, evict the other subscribers of a lite topic. With `reset`, an eviction moves the group to its start.

    Another member may take the name while this generator yields. So it repeats, and returns in a step in which no other member has it.

    The result is `since_ms`, raised above the times of the former subscribers. So their lists cannot win, even if their clocks are ahead.
    """
    pace = Pace()
    while exclusive and (rivals := _rivals(opened.lite, one, name)):
        for other in rivals:
            if name in other.names:
                since_ms = max(since_ms, other.names[name] + 1)
                _evict(opened.lite, other, name)
                if reset:
                    yield from patiently(partial(_move, opened, one, name, FROM_THE_START))
            if pace.due():
                yield
    return since_ms


def _unsubscribe(round_: Round, conn: Connection, entry: LiteSubscription) -> Work[None]:
    """End a client's subscriptions to the entry's names, or with COMPLETE_REMOVE all its subscriptions.

    If the group has `RESET_ON_UNSUBSCRIBE`, PARTIAL_REMOVE also moves the group to the start of each of these lite topics.
    """
    opened = round_.opened
    subscribers = opened.lite.subscribers
    config = round_.broker.groups.get(entry.group)
    if (one := subscribers.table.get((entry.group, entry.client_id))) is None:
        return
    while entry.action == "COMPLETE_REMOVE" and not subscribers.leave(one, A_STEP):
        yield
    pace = Pace()
    for name in entry.lite_topic_set or ():
        if name in one.names and config is not None and config.attributes.get(wire.RESET_ON_UNSUBSCRIBE) == "true":
            yield from patiently(partial(_move, opened, one, name, FROM_THE_START))
        subscribers.remove(one, name)
        if pace.due():
            yield


def _move(opened: OpenStore, one: Subscriber, name: str, option: OffsetOption) -> None:
    """Set the group's position in a lite topic as `option` says, and drop its leases there. Raises `WouldBlock` or a `TrmqError`.

    A lite topic without messages needs no position, because every group begins at its start. TAIL_N goes back from the present position. It
    moves nothing if there is none, and neither does the policy LAST.
    """
    lite = opened.lite
    group = one.group
    topic = one.topic
    lite.check()
    if (head := lite.index.head(topic, name)) is None:
        return
    end = head.offset + 1
    position = lite.index.position(group, topic, name, head)
    if option.type == "POLICY":
        target = {wire.POLICY_MIN: 0, wire.POLICY_MAX: end}.get(option.value)
    elif option.type == "TAIL_N":
        target = None if position is None else position - option.value
    else:
        target = option.value if option.type == "OFFSET" else lite.index.first(topic, name, head, ms=option.value)
    # A move to the present position still has an effect if messages beyond it are acked: they are delivered again.
    if target is not None and (target != position or lite.index.acked(group, topic, name, head)):
        lite.index.move(group, topic, name, max(0, min(target, end)))
        opened.batcher.commit_soon()
        lite.loans.drop(loan_place(group, topic, name))
        lite.wake(group, topic, name)
        if position is not None and target < position:
            lite.finished.forget(group)
            opened.broker.offsets.needed_again.add(topic)


# --- pop


def pop_lite(round_: Round, conn: Connection, command: Command) -> Answer:
    """Pop messages from the lite topics to which the client subscribes. Returns None if the pop is held, and is answered later."""
    broker = round_.broker
    header = command.header(PopLiteMessage)
    if not 0 < header.max_msg_num <= MESSAGES_MAX:
        raise invalid(f"maxMsgNum is {header.max_msg_num}: a pop may ask for 1 to {MESSAGES_MAX} messages")
    check_invisible_time(header.invisible_time)
    poll = LitePoll(round_, lean(command), header)
    search, waits_for = poll.search(conn)
    wait_ms = min(header.poll_time, broker.config.hold_ms_max)
    round_.opened.pops.stranded.popped(header.consumer_group, header.topic, orderly=True)
    # The step ended before the search did, and this pop cannot be held. An empty answer could be false, so let the connection repeat the
    # request after a checkpoint.
    if search.unfinished and not search.records and wait_ms <= 0:
        raise WouldBlock(trio.lowlevel.checkpoint)
    if waits_for is not None:
        wait_ms = waits_for.wait_ms(wait_ms)
    if search.records or wait_ms <= 0:
        return poll.answer(search)
    if not broker.holds.hold(hold := Hold(conn, poll.key, 0, trio.current_time() + wait_ms / 1000, poll)):
        remark = "too many requests wait at this broker (holdsMax): try again later"
        return encode_response(command, ResponseCode.POLLING_FULL, PopMessageResponse(), remark=remark)
    if waits_for is not None:
        waits_for.line_up(hold)
    elif search.unfinished:
        broker.holds.look_again(poll.key)
    return None


@attrs.define(eq=False)
class LitePoll:
    """A pop of lite topics, from its arrival to its answer. It is a `HeldRequest`."""

    round: Round
    command: Command
    header: PopLiteMessage
    key: QueueKey = ("", 0)
    """The key under which the pop is held. `search` sets it."""
    loading: bool = False
    """A search was blocked, and a task waits for the end of that. Arrivals start no search meanwhile."""

    def _new_search(self) -> LiteSearch:
        broker = self.round.broker
        header = self.header
        size_max = broker.config.max_transfer_bytes_on_message_in_memory
        return LiteSearch(
            self.round.opened.lite,
            count_max=header.max_msg_num,
            size_max=size_max,
            invisible_ms=header.invisible_time,
            pop_ms=broker.now_ms(),
            holder=header.trmq_holder or 0,
        )

    def search(self, conn: Connection, hold: Hold[Connection] | None = None) -> tuple[LiteSearch, Throttle | None]:
        """Check the request, and lend the messages that it may get now. `hold` is given if the pop is held.

        The second result is the group's throttle if the pop must wait for its turn there. Then nothing was searched. Nothing is searched
        for a client without a subscription either.
        """
        opened = self.round.opened
        group = self.header.consumer_group
        topic = self.header.topic
        client_id = self.header.client_id
        attributes = _check_reader(opened, group, topic, client_id, ResponseCode.NO_PERMISSION)
        opened.check_committed()
        self.key = hold_key(group, topic, client_id, wildcard=wire.WILDCARD in attributes)
        search = self._new_search()
        if (one := opened.lite.subscribers.heard(group, client_id, trio.current_time())) is None or one.topic != topic:
            return search, None
        if (throttle := self.round.broker.throttles.get(group)) is not None:
            if not (allowed := throttle.allowance(conn, self.key, hold)):
                return search, throttle
            search.count_max = min(search.count_max, allowed)
        search.run(one)
        if throttle is not None and search.records:
            throttle.took(conn, self.key, len(search.records))
        return search, None

    def answer(self, search: LiteSearch) -> bytes:
        header = self.header
        fields = PopMessageResponse(search.pop_ms, header.invisible_time, ORDERLY, order_count_info=";".join(map(str, search.before)))
        if not search.records:
            return encode_response(self.command, ResponseCode.POLLING_TIMEOUT, fields, remark=NOTHING)
        self.round.broker.stats.pulled(f"{header.topic}@{header.consumer_group}", len(search.records), search.size)
        return encode_response(self.command, ResponseCode.SUCCESS, fields, remark="FOUND", body=b"".join(search.records))

    def look(self, hold: Hold[Connection]) -> bool:
        """Search again for the held pop. Returns True if it was answered, with messages or with an error."""
        if self.loading:
            return False
        try:
            search, waits_for = self.search(hold.conn, hold)
        except WouldBlock as blocked:
            self.loading = True
            self.round.nursery.start_soon(self._look_after, blocked, hold.key)
            return False
        except Exception as error:
            hold.conn.post(held_refusal(self.command, error), soon=False)
            return True
        if search.records:
            hold.conn.post(self.answer(search), soon=False)
        elif waits_for is not None:
            waits_for.line_up(hold)
        elif search.unfinished:
            self.round.broker.holds.look_again(hold.key)
        return bool(search.records)

    def end(self, hold: Hold[Connection]) -> None:
        """Answer the held pop without messages, because its deadline has passed."""
        # The deadline came before the pop's turn. The client's next pop gets its place in the throttle's line.
        if hold.parked and (throttle := self.round.broker.throttles.get(self.header.consumer_group)) is not None:
            throttle.hold_back(hold, final=True)
        hold.conn.post(self.answer(self._new_search()), soon=False)

    async def _look_after(self, blocked: WouldBlock, key: QueueKey) -> None:
        await blocked.over()
        self.loading = False
        self.round.broker.holds.look_again(key)


# --- ack and change


def ack_lite(store: Store, groups: GroupTable, lite: LiteTopics, command: Command, header: AckMessage, name: str) -> AckAnswer:
    """Finish one popped message of the lite topic `name`, and write the group's position.

    Messages may be acked in any order. The position stays at the first unfinished message, and its record lists the acks beyond it. An ack
    of a finished message succeeds, so that a client can repeat it. The answer waits for the position's record.
    """
    group = header.consumer_group
    topic = header.topic
    offset = header.offset
    loan, position, acked = _named(groups, lite, header, name)
    # An earlier message is unfinished, so list this ack. Do that also at a repeat, because the disk may have refused the first record.
    if loan is not None and offset > loan.floor and offset not in acked:
        acked = *acked, offset
    if loan is not None and offset in loan.leases:
        position = first_unfinished(next((at for at in loan.leases if at != offset), loan.next), acked)
    else:
        loan = None
    # Consumers must go on while the disk is too full for sends, so an ack may exceed that limit. A repeated ack (`loan` is None) may not:
    # repeats have no bound, and could fill the rest of the disk.
    if loan is None and store.refuse_writes is not None:
        raise DiskFull(store.refuse_writes)
    end = lite.index.move(group, topic, name, position, tuple(at for at in acked if at > position))
    if loan is not None:
        loan.committed = position
        lite.finish(loan, offset)
        if not loan.locked:
            lite.wake(group, topic, name)
    return AckAnswer(command, None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS), end, waits=True)


def change_lite(
    store: Store, groups: GroupTable, lite: LiteTopics, pops: Pops, command: Command, header: ChangeInvisibleTime, name: str
) -> bytes:
    """Change the invisible time of a popped message of the lite topic `name`. The message keeps its handle.

    With `suspend`, the change applies to all popped messages of the lite topic. For a finished message, it succeeds without effect.
    """
    loan, _, _ = _named(groups, lite, header, name)
    pop_ms = Handle.parse(header.extra_info).pop_ms
    invisible_ms = header.invisible_time
    if loan is not None and header.offset in loan.leases:
        invisible_ms = changed_invisible_ms(pops, header, loan.leases[header.offset])
        until = trio.current_time() + invisible_ms / 1000
        for offset in list(loan.leases) if header.suspend else [header.offset]:
            lite.lend(loan, (offset,), loan.leases[offset].changed(until, free=bool(header.suspend)))
    fields = ChangeInvisibleTimeResponse(pop_ms, invisible_ms + max(0, store.now_ms() - pop_ms), ORDERLY)
    return encode_response(command, ResponseCode.SUCCESS, fields)


def _named(groups: GroupTable, lite: LiteTopics, header: PoppedMessage, name: str) -> tuple[Progress | None, int, tuple[int, ...]]:
    """Check the request's handle, and return the group's loan in the lite topic, its position, and the acked offsets beyond that.

    Raises `RemoteProtocolError` (NO_MESSAGE) unless the message is finished, or was lent with this handle.
    """
    group = header.consumer_group
    topic = header.topic
    offset = header.offset
    bound_group(groups, group, topic)
    handle = Handle.parse(header.extra_info)
    if (complaint := wire.check_lite_topic(name)) is not None or header.queue_id or handle.revive_qid != ORDERLY:
        raise invalid(complaint or "queueId and extraInfo are not those of a lite topic: send 0 and the POP_CK of the popped message")
    lite.check()
    if (head := lite.index.head(topic, name)) is not None:
        position = lite.index.position(group, topic, name, head) or 0
        acked = lite.index.acked(group, topic, name, head)
        loan = lite.loan(loan_place(group, topic, name), head, position)
        lease = None if loan is None else loan.leases.get(offset)
        is_finished = lease is None and (offset in acked or 0 <= offset < (position if loan is None else loan.next))
        if is_finished or (lease is not None and lease.pop_ms == handle.pop_ms):
            return loan, position, acked
    complaint = f"the handle in extraInfo is stale for offset {offset} of lite topic {name}: pop again, or use a longer invisible time"
    raise RemoteProtocolError(complaint, ResponseCode.NO_MESSAGE)
