"""The fast paths of SendMessage and AckMessage: the kernel translates a request, and it goes to its broker without a flow.

Nothing is refused here, and nothing waits. A request that needs more goes to its ordinary handler (`Run.serve`), which is the reference
implementation: both paths must give the same response. An *opaque* is the id by which a broker's answer names its request.

A broker in this process may answer before the call that sends to it returns (`Connection.request_now`). So that call comes last.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from trmq import kernel
from trmq.errors import ConnectionLost, TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.descriptors import Proto
from trmq.grpc.flow import Flow
from trmq.grpc.http2 import Call, Requests, framed
from trmq.grpc.leases import Lease
from trmq.grpc.links import is_transient
from trmq.grpc.messages import FIFO, NORMAL, translator
from trmq.grpc.session import ClientSession
from trmq.grpc.status import status_of
from trmq.grpc.topics import Topic
from trmq.grpc.unanswered import SendName, may_be_stored
from trmq.message import MessageQueue
from trmq.remoting import Connection
from trmq.wire.codes import RequestCode
from trmq.wire.command import HEADER_END, Command
from trmq.wire.frame import FrameRun
from trmq.wire.hand_over import refusal_of
from trmq.wire.headers.send import SendMessageResponse
from trmq.wire.pop import ORDERLY, SPREAD_MAX, BatchAck, BatchAckBody, bit_field

from .produce import response_of

if TYPE_CHECKING:
    from trmq._kernel import GrpcSends, PopOfReceipt

Serve = Callable[[Call, bytes], None]
GoOn = Callable[[Call, object, int, Flow[Proto | None]], None]
"""Runs the rest of a handler, for a call with this request and its size."""
RUN_MAX = 64
"""Sends that the kernel looks at in one call."""


class Run(msgspec.Struct):
    """Requests of one read that have the same session and user. `permit(topic, group)` raises `Refused`. `serve` begins the handler."""

    session: ClientSession
    requests: Requests
    permit: Callable[[str, str], None]
    serve: Serve
    go_on: GoOn

    def topic(self, name: str, group: str = "") -> Topic | None:
        """The topic, if the user may use it and its route is cached. Otherwise the ordinary handler must refuse, or wait."""
        try:
            self.permit(name, group)
        except TrmqError:
            return None
        return self.session.shared.topics.known.get(name)


# --- sends


Batches = dict[Connection, dict[int, MessageQueue]]
"""For each broker: the numbers of its sends, in their order, each with its queue."""


def take_sends(run: Run) -> None:
    """Forward the plain sends of a run, of any topics, in one batch for each broker. Give the others to the ordinary handler."""
    requests = run.requests
    at = 0
    while at < len(requests):
        if (sends := translator().sends(requests[at : at + RUN_MAX])) is None:
            run.serve(*requests[at])
            at += 1
        else:
            first = at
            at = at + sends.count
            _forward(run, requests[first:at], sends)


def _forward(run: Run, requests: Requests, sends: GrpcSends) -> None:
    size_max = run.session.shared.config.max_message_size
    tries = run.session.unanswered.tries
    batches: Batches = {}
    end = 0
    for topic, groups, body_size in sends.parts():
        first = end
        end = end + len(groups)
        # Only the handler marks a send that the client tries again.
        has_retry = bool(tries) and any(SendName(*sends.name(number)) in tries for number in range(first, end))
        if has_retry or body_size > size_max or not _add_part(run, batches, topic, groups, first):
            _post(run, requests, sends, batches)  # the handler's sends must not overtake the earlier ones
            batches = {}
            for request in requests[first:end]:
                run.serve(*request)
    _post(run, requests, sends, batches)


def _add_part(run: Run, batches: Batches, name: str, groups: list[str | None], first: int) -> bool:
    """Choose the queues for consecutive sends to one topic, from number `first` on. False if the ordinary handler must take them all."""
    topic = run.topic(name)
    session = run.session
    if topic is None or not topic.writable or topic.uncounted or (FIFO if groups[0] else NORMAL) not in topic.types:
        return False
    turn = topic.turn
    queues = session.shared.topics.queues_for(topic, groups)
    batch_of: dict[str, dict[int, MessageQueue]] = {}
    for broker in topic.brokers if len(topic.brokers) == 1 else dict.fromkeys(queue.broker_name for queue in queues):
        if (conn := session.links.connected(name, broker)) is None:
            topic.turn = turn  # the handler must choose the same queues, or it may never connect to their group
            return False
        batch_of[broker] = batches.setdefault(conn, {})
    for number, queue in enumerate(queues, first):
        batch_of[queue.broker_name][number] = queue
    return True


def _post(run: Run, requests: Requests, sends: GrpcSends, batches: Batches) -> None:
    for conn, queues in batches.items():
        if queues:  # none if their part has gone to the handler, for want of a connection to another broker
            Sends(run, requests, sends, queues).post(conn)


class Sends:
    """The sends of a run that go to one broker. The keys of `queues` are their indexes in `requests`.

    `_take_answers` handles runs of successful answers. The connection calls this object with each other answer.
    """

    def __init__(self, run: Run, requests: Requests, sends: GrpcSends, queues: dict[int, MessageQueue]) -> None:
        self._serve = run.serve
        self._requests = requests
        self._sends = sends
        self._numbers = list(queues)
        self._queues = queues
        self._unanswered = run.session.unanswered
        self._meter = run.session.shared.meter
        self._channel = requests[0][0].channel
        self._waiting: dict[int, int] = {}  # by opaque

    def post(self, conn: Connection) -> None:
        queue_ids = [queue.queue_id for queue in self._queues.values()]
        first = conn.requests_then(len(queue_ids), partial(self._sends.frames, self._numbers, queue_ids, HEADER_END), self)
        self._waiting = dict(enumerate(self._numbers, first))
        conn.decoder.cut_run = kernel.native.cut_send_answers
        conn.take_run = _take_answers
        given_up = self._given_up
        for number in self._numbers:
            self._requests[number][0].on_end = given_up
        conn.flush_sends()

    def _given_up(self, call: Call) -> None:
        self._note_try(next(number for number in self._numbers if self._requests[number][0] is call))

    def stored(self, opaques: list[int], offsets: list[int]) -> None:
        numbers = list(map(self._waiting.pop, opaques))
        for number in numbers:
            call = self._requests[number][0]
            call.on_end = None
            if not call.open:  # the client has given up, and may try again
                self._note_try(number)
        self._channel.complete([self._requests[number] for number in numbers], self._sends.stored(numbers, offsets))

    def _note_try(self, number: int) -> None:
        call, data = self._requests[number]
        born_ms = pb.ms_of(pb.SendMessageRequest.FromString(data).messages[0].system_properties.born_timestamp)
        self._unanswered.note(SendName(*self._sends.name(number)), self._queues[number], born_ms, call.number)

    def __call__(self, answer: Command | ConnectionLost) -> None:
        """A lost connection calls this once for each send that waits."""
        try:
            if not isinstance(answer, Command):
                raise answer
            if answer.code:
                raise refusal_of(answer)
            self.stored([answer.opaque], [answer.header(SendMessageResponse).queue_offset])
        except TrmqError as error:
            number = self._waiting.pop(answer.opaque if isinstance(answer, Command) else next(iter(self._waiting)))
            call, data = self._requests[number]
            call.on_end = None
            if may_be_stored(error):
                self._note_try(number)
            if is_transient(error.with_traceback(None)) and call.open:
                # The ordinary handler retries it at the next master.
                self._serve(call, data)
            else:
                entry = pb.SendResultEntry(status=status_of(error), message_id=self._sends.message_id(number))
                self._meter.answered("SendMessage", entry.status.code, str(error), call)
                self._channel.complete([self._requests[number]], [framed(response_of([entry]))])


def _take_answers(conn: Connection, run: FrameRun) -> None:
    opaques, offsets = run.frames.offsets()
    sends, count = conn.claim(opaques[run.at :], Sends)
    while sends is not None:
        first = run.at
        run.at = run.at + count
        sends.stored(opaques[first : run.at], offsets[first : run.at])
        sends, count = conn.claim(opaques[run.at :], Sends) if run.at < len(opaques) else (None, 0)


# --- acks


class Acks:
    """The acks that go to one broker in one request. If that fails, each is repeated alone, and gets its own result."""

    def __init__(self, run: Run, broker: str) -> None:
        self.requests: Requests = []
        self.responses: list[bytes] = []
        """The response to each request, if the batch succeeds."""
        self.leases: list[tuple[tuple[str, str, str], Lease]] = []
        """The tracked leases of a push consumer, with their keys. They are locked until the answer, so no renewal changes a receipt."""
        self.pops: list[Pop] = []
        self._run = run
        self._broker = broker

    def send(self, conn: Connection) -> None:
        for pop in self.pops:
            pop.entry.bits = bit_field(pop.bits)
        conn.request_now(RequestCode.BATCH_ACK_MESSAGE, BatchAckBody(self._broker, [pop.entry for pop in self.pops]), self._answered)
        conn.flush_now()

    def _answered(self, answer: Command | ConnectionLost) -> None:
        done = isinstance(answer, Command) and not answer.code
        for key, lease in self.leases:
            self._run.session.leases.unlock(key, lease, ends=done)
        channel = self.requests[0][0].channel
        if done:
            channel.complete(self.requests, self.responses)
            return
        for call, data in self.requests:
            if call.open:
                self._run.serve(call, data)
            else:
                channel.finished(len(data))


class Pop:
    """The acks of one pop in one queue."""

    __slots__ = ("acks", "bits", "entry")

    def __init__(self, acks: Acks, entry: BatchAck) -> None:
        self.acks = acks
        self.entry = entry
        self.bits = 0
        """They go into the entry when the batch is sent."""
        acks.pops.append(self)


def take_acks(run: Run) -> None:
    """Send the acks of a run as one batch for each broker, and give those that do not fit a batch to the ordinary handler."""
    read = translator().ack
    tracked = run.session.leases.tracked
    batches: dict[Connection, Acks] = {}
    pops: dict[tuple[str, str, PopOfReceipt], Pop | None] = {}
    for call, data in run.requests:
        if (ack := read(data)) is not None:
            group, topic, receipt, named, offset, response = ack
            lease = tracked.get(lease_key := (group, topic, receipt))
            if lease is not None and not isinstance(lease.newest, str):  # a renewal may have given it a new receipt
                named = lease.newest.handle[:-1]
            if (key := (group, topic, named)) not in pops:
                pops[key] = _pop_of(run, batches, group, topic, named, strict=lease is None)
            pop = pops[key]
            is_locked = lease is not None and lease.waiters is not None
            if pop is not None and not is_locked and 0 <= (bit := offset - pop.entry.start_offset) <= SPREAD_MAX:
                pop.bits |= 1 << bit
                pop.acks.requests.append((call, data))
                pop.acks.responses.append(response)
                if lease is not None:
                    lease.waiters = []
                    pop.acks.leases.append((lease_key, lease))
                continue
        run.serve(call, data)
    for conn, acks in batches.items():
        if acks.requests:
            acks.send(conn)
        # Each `Pop` refers to its `Acks`, and a server's garbage collector does not free old reference cycles.
        acks.pops.clear()


def _pop_of(run: Run, batches: dict[Connection, Acks], group: str, topic: str, named: PopOfReceipt, *, strict: bool) -> Pop | None:
    start_offset, pop_ms, invisible_ms, revive_qid, flag, broker, queue_id = named
    if revive_qid == ORDERLY or run.topic(topic, group) is None:
        return None
    links = run.session.links
    if (conn := links.open_to(links.consumer_address(topic, broker))) is None:
        return None
    if conn not in batches:
        batches[conn] = Acks(run, broker)
    return Pop(batches[conn], BatchAck(group, topic, b"", flag, start_offset, queue_id, revive_qid, pop_ms, invisible_ms, strict))
