"""The handlers of pop, peek, notification and polling info. `broker.features.pop` explains the state behind them.

A pop lends messages. A *peek* returns messages without lending them. A *notification* only says whether a pop would find messages. The
classes `Poll`, `Peek` and `Watch` serve these three with the same checks and the same search.

A pop or a notification that finds nothing is held like a pull (`holds`). So is one that must wait for its group's turn (`throttles`).
`bornTime` is ignored, because it is a time of the client's clock. Apache refuses all pops of a client whose clock is half a second behind.

Source: ref:features#3.1, #3.5; `PopMessageProcessor`, `NotificationProcessor`, `PeekMessageProcessor`, `PollingInfoProcessor`.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from operator import attrgetter

import attrs
import trio
from msgspec.structs import replace

from trmq.broker.features.pop.decisions import Cursor, Decision, Decisions, Terms
from trmq.broker.features.pop.progress import Lease, Place
from trmq.broker.features.pop.search import Search, Taken
from trmq.broker.features.pop.service import Pops
from trmq.broker.services.clients.holds import ANY_QUEUE, Hold
from trmq.broker.services.clients.subscription import REMEMBERED_CHARS_MAX, parse
from trmq.broker.services.clients.throttles import Throttle
from trmq.broker.services.start_times import StartUnknown
from trmq.broker.serving.handlers.cold import after_load
from trmq.broker.state.round import Round
from trmq.broker.tables.attributes import is_compacted
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.host import NotInMemory, WouldBlock
from trmq.log.base.cold_reads import LOADS_MAX, loaded, read_nowait
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, LocalCommand, encode_response
from trmq.wire.hand_over import NeedsMaster
from trmq.wire.headers.pop import (
    FROM_FIRST,
    FROM_LAST,
    ChangeInvisibleTime,
    Notification,
    NotificationResponse,
    PeekMessage,
    PollingInfo,
    PollingInfoResponse,
    PopMessage,
    PopMessageResponse,
)
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PullMessage
from trmq.wire.names import retry_topic
from trmq.wire.pop import ATTEMPT_CHARS_MAX, MESSAGES_MAX, ORDERLY, flag_of

from . import pull
from .pull import lean

INVISIBLE_MS_MAX = 3 * 86_400_000
QUEUES_MAX = 1_024
"""The most queues that one request looks through."""
QUEUE_LEASES_MAX = 50_000
"""The most leases of one group in one queue."""

# Making a group's `Place` for each queue of a topic costs more than looking through them, so `_remembered_places` caches them. It keeps so
# many pairs of group and topic, and only topics with up to so many queues. That takes at most 6 MB.
REMEMBERED_TOPICS_MAX = 2048
REMEMBERED_QUEUES_MAX = 32

NOTHING = "NO_MESSAGE_IN_QUEUE"
_shape_of = attrgetter("consumer_group", "topic", "queue_id", "max_msg_nums", "invisible_time", "init_mode", "exp_type", "exp", "order")


def pop_message(round_: Round, conn: Connection, command: Command) -> Answer:
    """Lend messages to a consumer. Returns None if the pop is held, and is answered later."""
    opened = round_.opened
    poll = Poll(round_, command if type(command) is LocalCommand else lean(command), command.header(PopMessage))
    # This master has just returned, and a slave may have stood in for it. Until the slave has handed its commits back, a pop would deliver
    # again what the group has finished there.
    if not poll.header.order and opened.batcher.now() < opened.pops.hand_back_until:
        return Job(partial(_start_after, partial(trio.sleep_until, opened.pops.hand_back_until), poll, conn))
    return _serve(poll, conn, command)


async def _start_after(wait: Callable[[], Awaitable[None]], poll: Poll, conn: Connection) -> bytes | None:
    """Await `wait`, and then start the pop. The wait counts against the pop's polling time.

    This runs as a job, so sends and acks on this connection go on meanwhile.
    """
    came = trio.current_time()
    await wait()
    poll.header.poll_time -= int((trio.current_time() - came) * 1000)
    while True:
        await trio.lowlevel.checkpoint_if_cancelled()  # as in `loaded`: the connection may have closed during a wait
        try:
            return await loaded(poll.round.broker.host.disk, partial(poll.start, conn), is_patient=False)
        except WouldBlock as blocked:
            await blocked.over()


def peek_message(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the messages that a pop would get, without lending them. A peek is never held."""
    header = command.header(PeekMessage)
    asked = PopMessage(
        header.consumer_group,
        header.topic,
        header.queue_id,
        max_msg_nums=min(header.max_msg_nums, MESSAGES_MAX),
        invisible_time=0,
        poll_time=0,
    )
    return _serve(Peek(round_, lean(command), asked), conn, command)


def notification(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer whether a pop would find a message. The request is held until there is one, or until its polling time ends."""
    if command.ext.get("isLiteConsumer") == "true":  # the answer would be about the parent topic's queues
        raise invalid(
            "a lite consumer cannot ask for a notification: let its pop wait instead, by sending the pop request with a pollTime above 0"
        )
    header = command.header(Notification)
    asked = PopMessage(
        header.consumer_group,
        header.topic,
        header.queue_id,
        max_msg_nums=1,
        invisible_time=0,
        poll_time=header.poll_time,
        born_time=0,
        init_mode=FROM_LAST,
        exp_type=header.exp_type,
        exp=header.exp,
        order=header.order,
        attempt_id=header.attempt_id,
    )
    return _serve(Watch(round_, lean(command), asked), conn, command)


def polling_info(round_: Round, conn: Connection, command: Command) -> bytes:
    """Answer with the number of the group's pops that are held for this queue id. Those that wait for a throttle do not count."""
    header = command.header(PollingInfo)
    asked = PopMessage(header.consumer_group, header.topic, header.queue_id, max_msg_nums=1, invisible_time=0, poll_time=0)
    poll = Poll(round_, command, asked)
    poll.check()
    waiting = (hold.request for hold in round_.broker.holds.holds.of_queue(poll.key))
    count = sum(type(one) is Poll and one.header.consumer_group == header.consumer_group for one in waiting)
    return encode_response(command, ResponseCode.SUCCESS, PollingInfoResponse(count))


def check_invisible_time(invisible_ms: int) -> None:
    if not 0 <= invisible_ms <= INVISIBLE_MS_MAX:
        raise invalid(f"invisibleTime is {invisible_ms}: it must be 0 to {INVISIBLE_MS_MAX} ms")


def changed_invisible_ms(pops: Pops, header: ChangeInvisibleTime, lease: Lease) -> int:
    """Return the invisible time (ms) that a request to change it gets. Usually that is the time for which it asks.

    A message that has failed at a push consumer waits at least for the group's retry delay. Node's client asks for a thousandth of that.
    """
    if not (header.trmq_retry and lease.holder):
        return header.invisible_time
    return max(header.invisible_time, pops.retries.push_delay_ms(header.consumer_group, lease.times - 1))


def leases_max(config: BrokerConfig) -> int:
    """Return the most leases that one group may have in one queue."""
    return min(QUEUE_LEASES_MAX, config.pop_inflight_message_threshold) if config.enable_pop_message_threshold else QUEUE_LEASES_MAX


def invalid(complaint: str) -> RemoteProtocolError:
    return RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)


def _places_of(group: str, topic: str, queue_count: int) -> tuple[Place, ...]:
    return tuple([Place(group, topic, queue_id) for queue_id in range(queue_count)])


_remembered_places = lru_cache(maxsize=REMEMBERED_TOPICS_MAX)(_places_of)


def _serve(poll: Poll, conn: Connection, command: Command) -> Answer:
    """Start a pop, a peek or a notification. Raises like `Pops.check` if this broker cannot serve it now."""
    poll.round.opened.pops.check()
    if len(poll.header.exp or "") > pull.CHARS_A_HOLD:
        return _with_long_filter(poll, conn, command)
    return _start(poll, conn, command)


def _with_long_filter(poll: Poll, conn: Connection, command: Command) -> HandlerSteps:
    """Let other connections run first, because a long filter is costly."""
    yield
    return _start(poll, conn, command)


def _start(poll: Poll, conn: Connection, command: Command) -> bytes | Job | None:
    """Start the request without reading the disk on the event loop. Returns a job if it must wait for a load or for a start time.

    This does what `waits_for_the_disk` does. That wrapper would have to be made for each pop.
    """
    disk = poll.round.broker.host.disk
    disk.memory_only = True
    try:
        return poll.start(conn)
    except NotInMemory as missing:
        return after_load(lambda *_: poll.start(conn), poll.round, conn, command, missing)
    except StartUnknown as unknown:
        return Job(partial(_start_after, unknown.over, poll, conn))
    finally:
        disk.memory_only = False


def _order_counts(taken: list[Taken]) -> str:
    """Return the `orderCountInfo` of an orderly pop's answer.

    It has the number of earlier deliveries for each message that has had one, and for each queue the lowest such number of its messages.
    """
    counts = []
    for found in taken:
        _, topic, queue_id = found.progress.place
        again = zip(found.offsets, found.before, strict=False)
        counts += [f"{flag_of(topic)} qo{queue_id}%{at} {times}" for at, times in again if times]
        counts.append(f"{found.progress.label}{min(found.before) if len(found.before) == len(found.offsets) else 0}")
    return ";".join(counts)


@attrs.define(eq=False)
class Poll:
    """A pop, from its arrival to its answer. It is a `HeldRequest`."""

    round: Round
    command: Command
    header: PopMessage
    loads: int = 0
    """How often it has waited for the disk while it was held."""
    superseded: bool = False
    """A later pop has the same attempt id, so nobody waits for this one, and it is answered without messages. Otherwise it would get that
    pop's messages a second time, and void their handles. That happens when a client's first endpoint has stopped or its receive has timed
    out."""

    @property
    def key(self) -> tuple[str, int]:
        """The topic and the queue id under which the request is held."""
        return self.header.topic, ANY_QUEUE if self.header.queue_id < 0 else self.header.queue_id

    @property
    def invisible_ms(self) -> int | None:
        """The invisible time of new leases. It is None in the subclasses, which lend nothing."""
        return self.header.invisible_time

    @property
    def throttle(self) -> Throttle | None:
        return self.round.broker.throttles.get(self.header.consumer_group)

    def check(self) -> Terms:
        """Check the request, and return the terms of its search. Permissions are those of a pull.

        Raises `RemoteProtocolError` for the first rule that fails.
        """
        broker = self.round.broker
        opened = self.round.opened
        header = self.header
        if header.topic in broker.topics.mappings:
            raise invalid(f"{header.topic} is a static topic, and a pop knows no logical queues: use a push or pull consumer")
        if not 0 < header.max_msg_nums <= MESSAGES_MAX:
            raise invalid(f"maxMsgNums is {header.max_msg_nums}: a pop may ask for 1 to {MESSAGES_MAX} messages")
        if header.order:
            opened.pops.check_master("orderly groups")
        check_invisible_time(header.invisible_time)
        pull.check(
            opened,
            PullMessage(
                header.consumer_group,
                header.topic,
                queue_id=max(header.queue_id, 0),
                queue_offset=0,
                max_msg_nums=1,
                sys_flag=PULL_SUBSCRIPTION,
                commit_offset=0,
                suspend_timeout_millis=0,
                sub_version=0,
            ),
        )
        if is_compacted(broker.topics.get(header.topic)):
            raise invalid(f"topic {header.topic} has cleanup.policy=COMPACTION and cannot be popped: use a consumer that pulls")
        # As in Apache, enablePropertyFilter does not apply to a pop.
        subscription = parse(header.topic, header.exp, header.exp_type if header.exp else None)
        size = broker.config.max_transfer_bytes_on_message_in_memory
        orderly = bool(header.order)
        from_first = header.init_mode == FROM_FIRST
        return Terms(
            count=header.max_msg_nums,
            size=size,
            filter=subscription.filter,
            leases_max=leases_max(broker.config),
            invisible_ms=self.invisible_ms,
            from_first=from_first,
            orderly=orderly,
            interest=subscription.interest,
            contest=broker.disputes.contest(header.consumer_group, header.topic, subscription.interest),
        )

    def decision(self) -> Decision:
        """Return the `Decision` for this request: a remembered one if an equal request was checked before. Raises like `check`.

        A decision is remembered by the request's *shape*, and is valid while the broker's *facts* stay the same (`pop.decisions`). So all
        that `_decide` reads must be part of the shape or of the facts.
        """
        broker = self.round.broker
        opened = self.round.opened
        header = self.header
        pops = self.round.opened.pops
        if header.attempt_id and len(header.attempt_id) > ATTEMPT_CHARS_MAX:
            raise invalid(f"attemptId may have at most {ATTEMPT_CHARS_MAX} characters")
        if broker.is_slave or opened.unsure():
            decision = self._decide()
        else:
            facts = broker.config, broker.topics.version, broker.groups.version, broker.clients.changes, opened.store.open_queues.dropped
            if facts != pops.decisions.facts:
                pops.decisions = Decisions(facts)
            shape = type(self), _shape_of(header)
            if (known := pops.decisions.get(shape)) is not None:
                decision = known
                broker.groups.find(header.consumer_group)  # this notes that the group is in use
            else:
                decision = self._decide()
                if len(header.exp or "") <= REMEMBERED_CHARS_MAX:
                    pops.decisions.add(shape, decision)
        # The attempt id is no part of the shape, so the remembered decision lacks it.
        if header.order and header.attempt_id:
            return replace(decision, terms=replace(decision.terms, attempt=header.attempt_id))
        return decision

    def _decide(self) -> Decision:
        """Check the request, and choose the queues that it searches."""
        broker = self.round.broker
        opened = self.round.opened
        header = self.header
        terms = self.check()
        group = header.consumer_group
        topic = header.topic
        config = broker.topics.table[header.topic]
        if header.queue_id >= 0:
            places: tuple[Place, ...] = (Place(group, topic, header.queue_id),)
        elif (count := config.read_queue_nums) <= QUEUES_MAX:
            places = (_remembered_places if count <= REMEMBERED_QUEUES_MAX else _places_of)(group, topic, count)
        else:
            raise invalid(f"topic {topic} has more than {QUEUES_MAX} queues: name one in queueId")
        return Decision(
            terms=terms,
            name=f"{topic}@{group}",
            cursors=[opened.pops.states.locate(Cursor(place)) for place in places],
            by_priority=config.attributes.get("message.type") == "PRIORITY" and not header.order,
            has_retry_queues=not header.order and opened.pops.retries.has_pop_topic(group, topic),
            lacks_retry_topic=retry_topic(group) not in broker.topics.table,
        )

    def _obeys_priority(self) -> bool:
        """Draw whether this pop goes by priority. The group's `priority.factor` is the percentage of pops that do, by default all."""
        factor = self.round.broker.groups.table[self.header.consumer_group].attributes.get("priority.factor", "")
        return not factor.isdecimal() or len(factor) > 2 or self.round.broker.host.random.randrange(100) < int(factor)

    def run(self, search: Search, decision: Decision) -> None:
        """Put the queues in order, and let `search` read them.

        The search begins at a random queue, so that none waits for ever. In a priority topic, it begins at the highest priority. Retry
        queues come before all others.
        """
        broker = self.round.broker
        opened = self.round.opened
        header = self.header
        cursors = decision.cursors
        opened.pops.check()
        if header.queue_id < 0:
            if not (decision.by_priority and self._obeys_priority()):
                first = broker.host.random.randrange(len(cursors))
                cursors = cursors[first:] + cursors[:first]
            elif broker.config.priority_order_asc:
                cursors = cursors[::-1]
        if decision.has_retry_queues:
            cursors = [*map(Cursor, opened.pops.retries.pop_queues(header.consumer_group, header.topic)), *cursors]
        search.run(decision.name, cursors, header.trmq_holder or 0)

    def start(self, conn: Connection) -> bytes | None:
        """Search for the first time, and return the answer. Returns None if the request is held, for messages or for its group's turn.

        After `NotInMemory` or `WouldBlock`, the caller waits and calls this again.
        """
        broker = self.round.broker
        opened = self.round.opened
        header = self.header
        decision = self.decision()
        terms = decision.terms
        search = Search(opened.pops, decision.terms)
        if self.superseded:  # the client has repeated this pop while it waited for the disk
            return self.answer(search)
        if terms.invisible_ms is not None:
            # This is the group's first pop of the topic, or the clock was set back. Record since when the group consumes the topic.
            if search.pop_ms < broker.offsets.began.get(decision.name, math.inf):
                broker.offsets.begin(header.consumer_group, header.topic)
            opened.pops.stranded.popped(header.consumer_group, header.topic, orderly=terms.orderly)
            if terms.attempt:
                attempt = header.consumer_group, self.key, terms.attempt
                if (former := opened.pops.attempts.get(attempt)) is not None and former is not self:
                    former.superseded = True
                opened.pops.attempts[attempt] = self
            if decision.lacks_retry_topic and not broker.topics.full and not broker.is_slave:
                broker.topics.create(retry_topic(header.consumer_group), 1)  # Apache's tools find a group's brokers by this topic
        wait_ms = min(header.poll_time, broker.config.hold_ms_max)
        if (throttle := self.throttle if broker.throttles.table else None) is not None:
            if not (allowed := throttle.allowance(conn, self.key)):
                return self._line_up(conn, terms, throttle, throttle.wait_ms(wait_ms))
            search = Search(opened.pops, replace(terms, count=min(terms.count, allowed)))
        self.run(search, decision)
        if throttle is not None and search.count and terms.invisible_ms is not None:
            throttle.took(conn, self.key, search.count)
        if search.count or wait_ms <= 0:
            return self.answer(search)
        if self._hold(conn, wait_ms) is None:
            return self.too_many()
        opened.store.log.blocks.keep_recent_writes()
        if search.unfinished:
            broker.holds.look_again(self.key)
        return None

    def _hold(self, conn: Connection, wait_ms: int) -> Hold[Connection] | None:
        """Hold the request for up to `wait_ms`. Returns None at the limit of held requests, where a long filter counts as several."""
        weight = 1 + len(self.header.exp or "") // pull.CHARS_A_HOLD
        hold = Hold(conn, self.key, offset=0, deadline=self.round.opened.batcher.now() + wait_ms / 1000, request=self, weight=weight)
        return hold if self.round.broker.holds.hold(hold) else None

    def _line_up(self, conn: Connection, terms: Terms, throttle: Throttle, wait_ms: int) -> bytes | None:
        """Hold the request until its turn at the group's throttle, and return None. Returns an answer if the request cannot wait."""
        if wait_ms <= 0:
            return self.answer(Search(self.round.opened.pops, terms))
        if (hold := self._hold(conn, wait_ms)) is None:
            return self.too_many()
        throttle.line_up(hold)
        return None

    def answer(self, search: Search) -> bytes:
        """Encode the answer with the messages that `search` has found. `wire.pop` explains its lists of offsets."""
        header = self.header
        command = self.command
        fields = PopMessageResponse(
            search.pop_ms, header.invisible_time, ORDERLY if header.order else self.round.opened.pops.lender, search.rest
        )
        if not search.count:
            return encode_response(command, ResponseCode.POLLING_TIMEOUT, fields, remark=NOTHING)
        starts = []
        lists = []
        for found in search.taken:
            label = found.progress.label
            offsets = sorted(found.offsets) if found.before else found.offsets
            starts.append(start := f"{label}{offsets[0]}")
            lists.append(start if len(offsets) == 1 else label + ",".join(map(str, offsets)))
        fields.start_offset_info = ";".join(starts)
        fields.msg_offset_info = ";".join(lists)
        if header.order:
            fields.order_count_info = _order_counts(search.taken)
        self.round.broker.stats.pulled(f"{header.topic}@{header.consumer_group}", search.count, search.size)
        if type(command) is LocalCommand:
            return command.succeed(fields, b"".join(search.records))
        return encode_response(command, ResponseCode.SUCCESS, fields, remark="FOUND", body=b"".join(search.records))

    def too_many(self) -> bytes:
        """Encode the answer for a request that cannot be held, because `holdsMax` is reached."""
        remark = "too many requests wait at this broker (holdsMax): try again later"
        return encode_response(self.command, ResponseCode.POLLING_FULL, PopMessageResponse(), remark=remark)

    # --- while it is held

    def look(self, hold: Hold[Connection], *, final: bool = False) -> bool:
        """Search again for the held request. Returns True if it was answered. With `final`, its deadline has passed, so it always is."""
        try:
            frame = self._again(hold, final=final)
        except NeedsMaster as error:
            frame = error.answer(self.command) or b""
        except Exception as error:
            frame = pull.held_refusal(self.command, error)
        if frame is not None:
            hold.conn.post(frame, soon=False)
        return frame is not None

    def end(self, hold: Hold[Connection]) -> None:
        self.look(hold, final=True)

    def _again(self, hold: Hold[Connection], *, final: bool) -> bytes | None:
        """Search again, and return the answer, or None if the request stays held. With `final`, there is always an answer."""
        broker = self.round.broker
        header = self.header
        pops = self.round.opened.pops
        if self.superseded:
            return self.answer(Search(pops, self.check()))
        # `pops.dry` has the searches that found nothing. Equal held pops need not repeat them, until holds are woken again.
        if pops.dry_at != broker.holds.holds.marks:
            pops.dry = set()
            pops.dry_at = broker.holds.holds.marks
        alike = header.consumer_group, hold.key, header.order, header.exp_type, header.exp
        if alike in pops.dry and not final and header.poll_time > 0:
            return None
        decision = self.decision()
        terms = decision.terms
        if (throttle := self.throttle if broker.throttles.table else None) is not None:
            if not (allowed := throttle.allowance(hold.conn, self.key, hold)):
                throttle.hold_back(hold, final=final)
                return self.answer(Search(pops, terms)) if final else None
            terms = replace(terms, count=min(terms.count, allowed))
        search = Search(pops, terms)
        try:
            # Cold data is loaded in a thread. After `LOADS_MAX` waits, read it on the event loop, so that the request makes progress.
            if self.loads < LOADS_MAX:
                read_nowait(broker.host.disk, partial(self.run, search, decision))
            else:
                self.run(search, decision)
        except WouldBlock as blocked:
            if final:
                return self.answer(Search(pops, terms))
            self.loads += 1
            pops.dry.add(alike)
            self.round.nursery.start_soon(self._look_after, blocked)
            return None
        if throttle is not None and search.count and terms.invisible_ms is not None:
            throttle.took(hold.conn, self.key, search.count)
        # A request without a polling time was held only for its turn at the throttle.
        if search.count or final or header.poll_time <= 0:
            return self.answer(search)
        # A pop has passed the messages that its filter rejects, so equal pops of the group would find nothing either. A notification passes
        # none, so its result says nothing about other requests.
        if terms.invisible_ms is not None:
            pops.dry.add(alike)
            if search.unfinished:
                broker.holds.look_again(self.key)
        return None

    async def _look_after(self, blocked: WouldBlock) -> None:
        """Wake the held requests of this queue when the blocked read or write is over."""
        await blocked.over()
        self.round.broker.holds.look_again(self.key)


class Peek(Poll):
    """A peek: it returns messages without lending them, and the group's throttle does not apply."""

    @property
    def invisible_ms(self) -> None:
        return None

    @property
    def throttle(self) -> Throttle | None:
        return None

    def answer(self, search: Search) -> bytes:
        code, remark = (ResponseCode.SUCCESS, "FOUND") if search.count else (ResponseCode.PULL_NOT_FOUND, NOTHING)
        return encode_response(self.command, code, PopMessageResponse(rest_num=search.rest), remark=remark, body=b"".join(search.records))


class Watch(Peek):
    """A notification: it says only whether a pop would find a message.

    If its filter rejects a long series of messages, the answer is yes. The consumer's pop then passes them.
    """

    @property
    def throttle(self) -> Throttle | None:
        """The group's throttle. A notification waits for a turn like a pop, but uses none of the rate.

        Without that wait, its client would ask and pop without a break while its group is paused.
        """
        return self.round.broker.throttles.get(self.header.consumer_group)

    def run(self, search: Search, decision: Decision) -> None:
        super().run(search, decision)
        search.count |= search.unfinished

    def answer(self, search: Search) -> bytes:
        return encode_response(self.command, ResponseCode.SUCCESS, NotificationResponse(bool(search.count)))

    def too_many(self) -> bytes:
        return encode_response(self.command, ResponseCode.SUCCESS, NotificationResponse(False, polling_full=True))
