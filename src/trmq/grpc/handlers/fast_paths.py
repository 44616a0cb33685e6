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
"""Starts the ordinary handler for a call and its encoded request."""
GoOn = Callable[[Call, object, int, Flow[Proto | None]], None]
"""Runs the rest of a handler, and answers the call. It gets the call, the decoded request, the request's size, and that rest as a flow."""
RUN_MAX = 64
"""The most sends that the kernel looks at in one call."""


class Run(msgspec.Struct):
    """The input of a fast path: requests of one read that have the same method, session and user.

    `permit(topic, group)` raises `Refused` if the user lacks the right, or if the group's name is illegal.
    """

    session: ClientSession
    requests: Requests
    permit: Callable[[str, str], None]
    serve: Serve
    go_on: GoOn

    def topic(self, name: str, group: str = "") -> Topic | None:
        """Return the topic if the user may use it and its route is cached. With None, the ordinary handler must refuse, or wait."""
        try:
            self.permit(name, group)
        except TrmqError:
            return None
        return self.session.shared.topics.known.get(name)


# --- sends


Batches = dict[Connection, dict[int, MessageQueue]]
"""For each connection to a broker: the numbers of its sends, in their order, each with its queue."""


def take_sends(run: Run) -> None:
    """Forward the plain sends of a run, of any topics, in one batch for each broker. Give the others to the ordinary handler."""
    requests = run.requests
    at = 0
    while at < len(requests):
        # The kernel takes requests as far as each has one valid message. None means that it cannot take the first one.
        if (sends := translator().sends(requests[at : at + RUN_MAX])) is None:
            run.serve(*requests[at])
            at += 1
        else:
            first = at
            at = at + sends.count
            _forward(run, requests[first:at], sends)


def _forward(run: Run, requests: Requests, sends: GrpcSends) -> None:
    """Send the requests that the kernel has read into `sends` to their brokers, in their order.

    A *part* is consecutive sends that agree on the topic, and on having a message group. Either a whole part joins the batches, or it goes
    to the ordinary handler. The *number* of a send is its index in `requests`.
    """
    size_max = run.session.shared.config.max_message_size
    tries = run.session.unanswered.tries
    batches: Batches = {}
    end = 0
    for topic, groups, body_size in sends.parts():
        first = end
        end = end + len(groups)
        # The client retries a send that a broker may have stored. Only the ordinary handler adds the mark that prevents a duplicate.
        has_retry = bool(tries) and any(SendName(*sends.name(number)) in tries for number in range(first, end))
        if has_retry or body_size > size_max or not _add_part(run, batches, topic, groups, first):
            _post(run, requests, sends, batches)  # the handler's sends must not overtake the earlier ones
            batches = {}
            for request in requests[first:end]:
                run.serve(*request)
    _post(run, requests, sends, batches)


def _add_part(run: Run, batches: Batches, name: str, groups: list[str | None], first: int) -> bool:
    """Choose the queues for consecutive sends to one topic, from number `first` on, and add the sends to `batches`.

    `groups` has the message group (sharding key) of each send. Returns False if the ordinary handler must take them all.
    """
    topic = run.topic(name)
    session = run.session
    if topic is None or not topic.writable or topic.uncounted or (FIFO if groups[0] else NORMAL) not in topic.types:
        return False
    turn = topic.turn
    queues = session.shared.topics.queues_for(topic, groups)
    batch_of: dict[str, dict[int, MessageQueue]] = {}
    for broker in topic.brokers if len(topic.brokers) == 1 else dict.fromkeys(queue.broker_name for queue in queues):
        if (conn := session.links.connected(name, broker)) is None:
            # The session has no connection to this master, and only the handler can open one. So undo the round robin: the handler must
            # choose the same queues, or it may never connect to their broker group.
            topic.turn = turn
            return False
        batch_of[broker] = batches.setdefault(conn, {})
    for number, queue in enumerate(queues, first):
        batch_of[queue.broker_name][number] = queue
    return True


def _post(run: Run, requests: Requests, sends: GrpcSends, batches: Batches) -> None:
    for conn, queues in batches.items():
        # A batch is empty if its part has gone to the handler, because the connection to another broker was missing.
        if queues:
            Sends(run, requests, sends, queues).post(conn)


class Sends:
    """The sends of a run that go to one broker. The keys of `queues` are their indexes in `requests`.

    This object is also the callback for their answers. `_take_answers` handles runs of successful answers. The connection calls this object
    with each other answer.
    """

    def __init__(self, run: Run, requests: Requests, sends: GrpcSends, queues: dict[int, MessageQueue]) -> None:
        self._serve = run.serve
        self._requests = requests
        self._sends = sends
        self._numbers = list(queues)
        self._queues = queues
        self._unanswered = run.session.unanswered
        self._meter = run.session.shared.meter
        self._access = run.session.shared.access
        self._channel = requests[0][0].channel
        self._waiting: dict[int, int] = {}
        """The number of each send that has no answer yet, by its opaque."""

    def post(self, conn: Connection) -> None:
        """Write all sends to the broker's connection, and let the kernel decode the successful answers on it."""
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
        """Note a send whose call has ended before the broker's answer. The broker may still store it, and the client may retry it."""
        self._note_try(next(number for number in self._numbers if self._requests[number][0] is call))

    def stored(self, opaques: list[int], offsets: list[int]) -> None:
        """Answer the calls whose messages the broker has stored. `offsets` has the queue offset for each of the `opaques`."""
        numbers = list(map(self._waiting.pop, opaques))
        for number in numbers:
            call = self._requests[number][0]
            call.on_end = None
            if not call.open:  # the client has given up, and may try again
                self._note_try(number)
        self._channel.complete([self._requests[number] for number in numbers], self._sends.stored(numbers, offsets))

    def _note_try(self, number: int) -> None:
        """Record that the broker may have stored this send, so that a later try can be marked as a repeat (see `unanswered`)."""
        call, data = self._requests[number]
        born_ms = pb.ms_of(pb.SendMessageRequest.FromString(data).messages[0].system_properties.born_timestamp)
        self._unanswered.note(SendName(*self._sends.name(number)), self._queues[number], born_ms, call.number)

    def __call__(self, answer: Command | ConnectionLost) -> None:
        """Handle the outcome of one send: answer its call, or let the ordinary handler retry it.

        A lost connection calls this once for each send that waits.
        """
        try:
            if not isinstance(answer, Command):
                raise answer
            if answer.code:
                raise refusal_of(answer)
            self.stored([answer.opaque], [answer.header(SendMessageResponse).queue_offset])
        except TrmqError as error:
            # `ConnectionLost` names no request. It stands for the oldest send that still waits.
            number = self._waiting.pop(answer.opaque if isinstance(answer, Command) else next(iter(self._waiting)))
            call, data = self._requests[number]
            call.on_end = None
            if may_be_stored(error):
                self._note_try(number)
            if is_transient(error.with_traceback(None)) and call.open:
                # The ordinary handler retries it at the next master.
                self._serve(call, data)
            else:
                entry = pb.SendResultEntry(status=self._access.status_for(call, error), message_id=self._sends.message_id(number))
                self._meter.answered("SendMessage", entry.status.code, str(error), call)
                self._channel.complete([self._requests[number]], [framed(response_of([entry]))])


def _take_answers(conn: Connection, run: FrameRun) -> None:
    """Pass a run of successful answers to the `Sends` objects that wait for them, and advance `run.at`.

    It stops at an answer for which no `Sends` waits, and leaves that one to the connection.
    """
    opaques, offsets = run.frames.offsets()
    sends, count = conn.claim(opaques[run.at :], Sends)
    while sends is not None:
        first = run.at
        run.at = run.at + count
        sends.stored(opaques[first : run.at], offsets[first : run.at])
        sends, count = conn.claim(opaques[run.at :], Sends) if run.at < len(opaques) else (None, 0)


# --- acks


class Acks:
    """The acks that go to one broker in one request. If that fails, the ordinary handler repeats each ack, so each gets its own result."""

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
        """Unlock the leases. Then answer all calls if the batch has succeeded, or else give the open ones to the ordinary handler."""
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
    """The acks of one pop in one queue: one entry of a batch. A new object adds itself to `acks`."""

    __slots__ = ("acks", "bits", "entry")

    def __init__(self, acks: Acks, entry: BatchAck) -> None:
        self.acks = acks
        self.entry = entry
        self.bits = 0
        """Bit `i` acknowledges the offset `entry.start_offset + i`. The bits go into `entry` when the batch is sent."""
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
            # A renewal may have given the lease a new receipt. The client still has the first one, which the broker would refuse.
            if lease is not None and not isinstance(lease.newest, str):
                named = lease.newest.handle[:-1]
            if (key := (group, topic, named)) not in pops:
                pops[key] = _pop_of(run, batches, group, topic, named, strict=lease is None)
            pop = pops[key]
            # Another request about this lease is in flight, and may change its receipt. Only the ordinary handler can wait for that.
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
    """Add an entry for the pop that a receipt has `named` to its broker's batch, and return the entry.

    None leaves the acks of this pop to the ordinary handler: the pop is orderly, `Run.topic` gives no topic, or no connection to the broker
    is open. For `strict`, see `Leases.ack`.
    """
    start_offset, pop_ms, invisible_ms, revive_qid, flag, broker, queue_id = named
    if revive_qid == ORDERLY or run.topic(topic, group) is None:
        return None
    links = run.session.links
    if (conn := links.open_to(links.consumer_address(topic, broker))) is None:
        return None
    if conn not in batches:
        batches[conn] = Acks(run, broker)
    return Pop(batches[conn], BatchAck(group, topic, b"", flag, start_offset, queue_id, revive_qid, pop_ms, invisible_ms, strict))
