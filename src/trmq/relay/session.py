"""`RelaySession`: carries one client's requests from broker to broker. No Trio and no I/O: `kept_link` drives it.

This is the core of the proxy for remoting clients. A request's *opaque* is the id by which its answer names it. A *poll* is a request that
a broker may hold, such as a pull or a pop. `treatments` says which requests may be repeated at the next broker.

A request waits in the *line* until a broker is ready, and is then *open* until its answer. When the broker is lost, the open requests go
back to the head of the line. The next broker first gets the *greeting*, which is the client's `memberships`. Apache's broker handles
heartbeats in other threads than pulls, so each request of the greeting must be answered before the next one goes.

The session of trmq's own client does not move to another broker. That client retries by itself, its signatures are valid on one connection
only, and a closed connection tells it to check its offsets.

Apache's slave takes a pop, and moves the group's offset without a record of the popped messages. Its promotion would skip those without
an ack. So a slave gets a *probe* (TRMQ_NONCE) in place of each pop, until an answer has shown that it is trmq's.

The kernel may take the first frames of a read, as long as they only open or close a `USUAL` request. It keeps no state.

Upholds P-PXY-5, P-PXY-6, P-PXY-7, P-PXY-8, P-PXY-9, P-PXY-10, P-PXY-11, P-PXY-12, P-PXY-13.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from math import inf
from operator import attrgetter

from msgspec.structs import replace

from trmq import kernel
from trmq.common import client_times
from trmq.errors import RemoteProtocolError
from trmq.wire.codes import FLAG_ONEWAY, FLAG_RESPONSE, RequestCode, ResponseCode
from trmq.wire.command import encode_command, encode_response
from trmq.wire.hand_over import OWN_LANGUAGE, NotTheMaster, not_master_answer, refusal_of
from trmq.wire.repeat import ORIGINS_MAX, RETURNED_AS, repeat_mark
from trmq.wire.signature import NONCE

from . import memberships
from .frames import Frame, FrameCutter, decoded
from .treatments import (
    CONFIRMED,
    PLAIN_SENDS,
    POLLS,
    POPS,
    SENDS,
    TREATMENTS,
    WRITES,
    Treatment,
    can_go_away,
    empty_answer,
    error_answer,
    may_be_one_way,
    treatment_of,
)

GIVEN_UP_S = client_times.given_up_s()
"""A request that still waits in the line at this age gets an error. Only sends may have more time."""
LOCK_GIVEN_UP_S = client_times.LOCK_TIMEOUT_S - client_times.ANSWER_MARGIN_S / 2
"""A request for queue locks gets an error at this age, before Java's timeout. After that timeout, Java closes its connection, and a lock
that is granted later is never released."""
LOCK = int(RequestCode.LOCK_BATCH_MQ)
USUAL = frozenset(code for code, treatment in TREATMENTS.items() if treatment is not Treatment.BIND) - memberships.CODES - {LOCK}
"""The codes of requests that only need an entry among the open ones, unless they are one-way or fail. The kernel may take these."""
USUAL_WITHOUT_POPS = USUAL - POPS
FOR_ANYBODY = frozenset({RequestCode.TRMQ_NONCE, RequestCode.NOTIFY_BROKER_ROLE_CHANGED})
"""A broker serves these without a user."""
FORGOTTEN_S = 120.0
"""An open request is forgotten at this age, because a broker leaves some requests unanswered on purpose (`wire.misread`)."""
REQUEST_BYTES = 300
"""The memory for a request, beside its frame."""
STEP_REQUESTS = 64
"""One `step` takes at most this many waiting requests."""
STEP_BYTES = 64 << 10
"""A `step` also ends after this many bytes of requests."""
QUESTIONS_MAX = 4096
"""This many of the broker's latest requests to the client are remembered until the client answers."""
NO_BROKER = "the proxy has found no broker of this group within {:g} s: see `trmq ha status`"
NO_LOCK = f"no broker has answered the proxy within {LOCK_GIVEN_UP_S:g} s"
NO_POPS = "this broker is a slave that may skip popped messages, so pops wait for a master: see `trmq ha status`"
BROKER_LOST = "the proxy has lost its connection to the broker"


class RelaySession:
    """The requests of one client connection, and what becomes of each when the broker changes.

    After each call, the driver sends and empties `to_client` and `to_broker`. A `RemoteProtocolError` must end the link.

    Each request that `size` counts is in exactly one of `line`, `held`, `_patient`, `_open` and `_polls`. `_release` ends it.
    """

    def __init__(self, leads_to_master: Callable[[], bool] = lambda: True, send_timeout_s: float = client_times.TIMEOUT_S) -> None:
        self._leads_to_master = leads_to_master
        self._send_given_up_s = client_times.given_up_s(send_timeout_s)
        self.to_client: list[bytes] = []
        self.to_broker: list[bytes] = []
        self.size = 0
        """The bytes of the waiting and the open requests."""
        self.memberships = memberships.Memberships()
        self.line: deque[Frame] = deque()
        self.held: deque[Frame] = deque()
        """Old sends that have a longer timeout than other requests. They wait outside the line, so that the requests behind them get
        their errors in time."""
        self.locks: dict[Frame, None] = {}
        """The requests for locks whose client still waits, in the line or open."""
        self.was_refused = False
        """The broker has said that it is not the master, and the refused request is kept. The driver must look for the master."""
        self.doubts_master = False
        """Like `was_refused`, but also set if the refusal was passed on to the client. The driver resets it."""
        self.client_has_left = False
        self.is_stranger = False
        """The driver may set this. It is reset when a broker has served a request that needs a user, if the broker checks users."""
        self._open: dict[int, Frame] = {}
        """The requests that the broker has got and not answered, by opaque, without the polls."""
        self._polls: dict[int, Frame] = {}
        """The open requests that a broker may hold for long. They are not in `_open`."""
        self._probes: set[Frame] = set()
        """The pops in `_polls` for which the broker got a probe."""
        self._broker_is_trmq = False
        self._patient: list[Frame] = []
        """Old one-way sends and ends of transactions. No client gives them up, so they wait outside the line, without a time limit."""
        self._greeting: deque[Frame] = deque()
        # Ready: the broker has answered the greeting, and takes requests. Shadow: see `connected`. Own: the client is trmq's. Bound: the
        # session cannot leave this connection to the broker (`Treatment.BIND`, or an opaque that was used twice).
        self._is_ready = self._is_shadow = self._is_own = self._is_bound = False
        self._count = self._question_count = 0
        self._questions: dict[int, int] = {}
        """The broker's open requests to the client. It maps the opaque that the client got to the broker's own. The proxy numbers them
        anew, because two brokers may use the same opaque."""
        self._last_stored: tuple[int, bytes] | None = None
        """The number of the last send that a broker has answered with success, and that answer."""
        self._origin = ""
        """The connection to the broker, as `wire.repeat` names it."""
        self._former_origins: tuple[str, ...] = ()
        """The latest connections on which a request may have been stored without an answer."""
        self._refused: set[int] = set()
        """The opaques of the open requests that this connection's broker has refused."""
        self._has_returned = False
        self._ending = ""
        """Why no further broker will come, or "" before `end`."""
        self._last_before_ending = 0
        """The number of the last request that came before `end`."""

    @property
    def is_portable(self) -> bool:
        """Whether another connection to a broker can take the place of this one."""
        return not (self._is_own or self._is_bound) and self.memberships.are_known

    @property
    def is_greeting(self) -> bool:
        return bool(self._greeting)

    @property
    def awaits_answers(self) -> bool:
        """Whether a request other than a poll is open."""
        return bool(self._open)

    @property
    def last_open_came_at(self) -> float:
        """The arrival time of the open request that was passed on last. Polls do not count. -inf if there is none."""
        return next(reversed(self._open.values())).came_at if self._open else -inf

    @property
    def has_waiting(self) -> bool:
        return bool(self.line or self.held or self._patient)

    @property
    def owes_writes(self) -> bool:
        """Whether requests wait that a broker must still get, even if the client does not read their answers."""
        return bool(self.held or self._patient) or not WRITES.isdisjoint(map(attrgetter("code"), self.line))

    # --- the broker's connection

    def connected(self, now: float, *, is_shadow: bool, origin: str = "", has_returned: bool = False) -> None:
        """Begin with a new connection to a broker, and start the greeting.

        `is_shadow`: another port of the proxy leads to the same broker. Apache's would count the client twice, so it gets no heartbeats
        here. `origin` names this connection for `wire.repeat`. `has_returned`: the last connection led to the same broker.
        """
        self._is_shadow = is_shadow
        self._has_returned = has_returned
        self._origin = origin
        self._greeting = deque(() if is_shadow or self.client_has_left else self.memberships.requests(now))
        self._greet()

    def _line_up_patient(self) -> None:
        """Put the sends that wait beside the line back into it, in the order of their arrival."""
        if self._patient or self.held:
            self.line = deque(sorted([*self._patient, *self.held, *self.line], key=attrgetter("number")))
            self._patient.clear()
            self.held.clear()

    def _greet(self) -> None:
        """Send the next request of the greeting. If none is left, the broker is ready for the line."""
        self._is_ready = not self._greeting
        if self._greeting:
            request = self._greeting[0]
            self.to_broker.append(_two_way(request) if request.flag & FLAG_ONEWAY else request.data)
        else:
            self._line_up_patient()

    def pause(self) -> None:
        """Pass no more requests to this broker. Its answers still count."""
        self._is_ready = False
        self._greeting.clear()

    def disconnected(self) -> None:
        """The broker's connection has ended. Put the open requests back at the head of the line."""
        self.pause()
        # Remember this connection only if it may have stored a request. During a long election a master refuses again and again. Those
        # connections must not push the one with a send's first copy out of the list.
        if self._origin and not self._refused.issuperset(self._open):
            self._former_origins = (self._origin, *self._former_origins)[:ORIGINS_MAX]
        self._refused.clear()
        self.line.extendleft(reversed(self._polls.values()))
        self.line.extendleft(reversed(self._open.values()))
        self._open = {}
        self._polls = {}
        self._questions = {}
        self._probes.clear()
        self.to_broker.clear()
        self.was_refused = self._broker_is_trmq = False

    def end(self, cause: str) -> None:
        """No further broker will come. The next steps refuse all requests."""
        self.disconnected()
        self._line_up_patient()
        self._ending = cause
        self._last_before_ending = self._count

    # --- requests

    def from_client(self, cutter: FrameCutter, data: bytes, now: float) -> None:
        """Take one read from the client. Its requests go to the broker at once if nothing waits, and otherwise into the line.

        The caller must then look at `cutter.failed`.
        """
        passes = self._is_ready and not self.line
        is_first = not self._count
        if kernel.compiled and passes and not (is_first or self._is_shadow or cutter.pending or cutter.failed):
            limits = (cutter.frame_bytes_max, cutter.header_bytes_max)
            tables = (self._open, self._polls)
            usual = USUAL if self._broker_is_trmq or self._leads_to_master() else USUAL_WITHOUT_POPS
            end, count = kernel.native.open_requests(data, limits, (usual, POLLS), tables, Frame, self._count, now)
            if end:
                self.to_broker.append(data[:end])
                self._count += count
                self.size += end + count * REQUEST_BYTES
            if not (data := data[end:]):
                return
        frames = cutter.feed(data)
        if frames and is_first:
            self._is_own = frames[0].command().language == OWN_LANGUAGE
        for frame in frames:
            # The client answers a request of the broker. If that broker is gone, the answer is dropped.
            if frame.flag & FLAG_RESPONSE:
                if (opaque := self._questions.pop(frame.opaque, None)) is not None:
                    self.to_broker.append(_with_opaque(frame, opaque))
                continue
            frame.number = self._count = self._count + 1
            frame.came_at = now
            self.size += len(frame.data) + REQUEST_BYTES
            if frame.code == LOCK and not self._is_own:
                self.locks[frame] = None
            if passes:
                self._pass_on(frame, frame.data)
            else:
                self.line.append(frame)

    def _pass_on(self, request: Frame, data: bytes) -> None:
        """Send `data` to the broker for this request, and keep the request open if an answer will come."""
        code = request.code
        table = self._polls if code in POLLS else self._open
        if code not in USUAL:
            self._is_bound |= treatment_of(code) is Treatment.BIND
        if self._is_shadow and self._answers_for_shadow(request):
            return
        if code in POPS and not (self._broker_is_trmq or self._leads_to_master()):
            data = encode_command(replace(request.command(), code=int(RequestCode.TRMQ_NONCE)))  # it needs no valid signature
            self._probes.add(request)
        is_kept = request.opaque not in table
        if request.flag & FLAG_ONEWAY:
            # Ask for an answer to a one-way send or end of a transaction. Without it, the proxy could not know whether to repeat it.
            is_kept = is_kept and code in CONFIRMED and not self._is_own
            if is_kept and not request.was_passed_on:
                data = _two_way(request)
        elif not is_kept:  # the client uses an opaque twice, so no answer tells which request is still open
            self._is_bound = True
        self.to_broker.append(data)
        if is_kept:
            request.was_passed_on = True
            table[request.opaque] = request
        else:
            self._release(request)

    def _answers_for_shadow(self, request: Frame) -> bool:
        """On a shadow port, answer heartbeats and pulls in the broker's place. Returns whether the request is done.

        Without heartbeats, the broker cannot check a pull's offset. The empty answer sends the consumer to the master's port.
        """
        if request.code == RequestCode.HEART_BEAT:
            self._answer(request, encode_response(request.command(), ResponseCode.SUCCESS))
            return True
        is_pull = request.code in (RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE)
        return is_pull and not self._is_own and self._answers_empty(request)

    def _answers_empty(self, poll: Frame) -> bool:
        """Answer a poll with "no messages", if it has such an answer. Returns whether the request is done."""
        with suppress(RemoteProtocolError):  # a broker will say what is wrong with its fields
            if (answer := empty_answer(poll.command())) is not None:
                self._answer(poll, answer)
                return True
        return False

    def next_step_at(self, *, broker_reads: bool) -> float:
        """The time at which `step` has something to do. `broker_reads` is False while the broker's connection is full or missing."""
        lock_due = next(iter(self.locks)).came_at + LOCK_GIVEN_UP_S if self.locks else inf
        return min(lock_due, self._hold_ends_at(), self._next_turn_at(broker_reads=broker_reads))

    def _patience_s(self, request: Frame) -> float:
        """The age from which the request counts as given up."""
        if request.code == LOCK:
            return LOCK_GIVEN_UP_S
        # A producer with a shorter timeout closes its connection, and sends again on another. This send must not follow that one.
        has_send_timeout = request.code in PLAIN_SENDS and not self.client_has_left
        return self._send_given_up_s if has_send_timeout else GIVEN_UP_S

    def _hold_ends_at(self) -> float:
        return self.held[0].came_at + self._patience_s(self.held[0]) if self.held else inf

    def _next_turn_at(self, *, broker_reads: bool) -> float:
        """When the head of the line is due: at once if it can be passed on or the link ends, and otherwise when it gets too old."""
        if not self.line:
            return inf
        if self._ending or (self._is_ready and broker_reads):
            return -inf
        return inf if self._is_own or self._is_ready else self.line[0].came_at + GIVEN_UP_S

    def step(self, now: float, *, broker_reads: bool = True) -> None:
        """Refuse late locks and held sends, and handle some requests from the head of the line."""
        for lock in [one for one in islice(self.locks, STEP_REQUESTS) if now >= one.came_at + LOCK_GIVEN_UP_S]:
            del self.locks[lock]
            self.to_client.append(error_answer(lock.command(), NO_LOCK, was_passed_on=lock.was_passed_on, link_ends=False))
            lock.flag |= FLAG_ONEWAY  # so it gets no second answer
        handled_bytes = 0
        for _ in range(STEP_REQUESTS):
            hold_ends = now >= self._hold_ends_at()
            if handled_bytes > STEP_BYTES or not (hold_ends or now >= self._next_turn_at(broker_reads=broker_reads)):
                return
            request = (self.held if hold_ends else self.line).popleft()
            handled_bytes += len(request.data)
            if self._ending:
                self._dismiss(request)
            else:
                self._take_turn(request, now)

    def _take_turn(self, request: Frame, now: float) -> None:
        """Decide on one waiting request: let it wait outside the line, pass it on, answer it as an empty poll, repeat it, or fail it."""
        is_patient = request.flag & FLAG_ONEWAY and request.code in CONFIRMED
        is_given_up = now >= request.came_at + self._patience_s(request) and not (self._is_own or is_patient)
        if is_patient and not self._is_ready:
            self._patient.append(request)
        elif not (self._is_ready or is_given_up):
            self.held.append(request)
        elif not request.was_passed_on and not is_given_up:
            self._pass_on(request, request.data)
        elif not (request.code in POLLS and self._answers_empty(request)):
            self._repeat_or_fail(request, is_given_up=is_given_up)

    def _repeat_or_fail(self, request: Frame, *, is_given_up: bool) -> None:
        """Repeat a request whose broker was lost, or answer with an error if it is too old or must not be repeated."""
        treatment = treatment_of(request.code)
        command = request.command()
        is_abandoned = self.client_has_left and not may_be_one_way(command)
        # A master that hands over may refuse one send, and pass the next one on to its successor. The first then fails, to keep the
        # order. But nobody would hear that of a one-way send, so it is stored late.
        is_overtaken = (
            request.was_refused and request.code in SENDS and self._last_stored is not None and self._last_stored[0] > request.number
        )
        if is_given_up or is_abandoned or (is_overtaken and not command.is_oneway) or treatment is Treatment.FAIL:
            cause = BROKER_LOST if self._is_ready and request.was_passed_on else NO_BROKER.format(self._patience_s(request))
            self._answer(request, error_answer(command, cause, was_passed_on=request.was_passed_on, link_ends=False))
            return
        remark = self._mark(request) if treatment is Treatment.STORE_ONCE else command.remark
        self._pass_on(request, encode_command(replace(command, remark=remark, flag=command.flag & ~FLAG_ONEWAY)))

    def _mark(self, send: Frame) -> str:
        """The remark for a repeated send, by which the broker looks for its first copy. See `repeat_mark`."""
        origins = (*self._former_origins, RETURNED_AS + self._origin) if self._has_returned else self._former_origins
        if self._last_stored is None or self._last_stored[0] > send.number:
            return repeat_mark("", origins)
        ids = decoded(self._last_stored[1]).ext.get("msgId", "")
        return repeat_mark(ids.rpartition(",")[2], origins)  # a batch has several

    def _dismiss(self, request: Frame) -> None:
        """End a waiting request after `end`, with an error answer or with none."""
        command = request.command()
        # A request that came after `end` may be the client's retry after such an error. More errors would use up its tries. So it gets no
        # answer, unless it is a poll or `can_go_away`. The reset of the connection makes the client reconnect.
        gets_error = not self._is_own and (request.number <= self._last_before_ending or request.code in POLLS or can_go_away(command))
        answer = error_answer(command, self._ending, was_passed_on=request.was_passed_on, link_ends=True)
        self._answer(request, answer if gets_error else b"")

    def _answer(self, request: Frame, answer: bytes) -> None:
        """End a request with the proxy's own answer. Nothing is sent if `answer` is empty or the request is one-way."""
        if answer and not request.flag & FLAG_ONEWAY:
            self.to_client.append(answer)
        self._release(request)

    def _release(self, request: Frame, answer: Frame | None = None) -> None:
        """Stop counting a finished request, and note what it says about the client's memberships.

        `answer` is None if no broker has answered it.
        """
        self.size -= len(request.data) + REQUEST_BYTES
        self._probes.discard(request)
        if self.locks:
            self.locks.pop(request, None)
        if request.code in memberships.CODES and not self._is_own:
            self.memberships.note(request, answer)

    def forget_unanswered(self, now: float) -> None:
        """Drop open requests that are older than `FORGOTTEN_S`. The client gets no answer to them."""
        for table in self._open, self._polls:
            for request in [one for one in islice(table.values(), 16 * STEP_REQUESTS) if now > one.came_at + FORGOTTEN_S]:
                self._release(table.pop(request.opaque))

    # --- answers

    def from_broker(self, cutter: FrameCutter, data: bytes, *, expects_master: bool) -> None:
        """Take one read from the broker, and pass its answers and requests to the client.

        With `expects_master`, a refusal "not the master" is kept from the client if the request can go to the next master. The caller
        must then look at `cutter.failed`.
        """
        if kernel.compiled and not (self.is_stranger or self._probes or cutter.pending or cutter.failed):
            limits = (cutter.frame_bytes_max, cutter.header_bytes_max)
            tables = (self._open, self._polls)
            end, freed_bytes, stored = kernel.native.close_requests(data, limits, (USUAL, PLAIN_SENDS), tables, REQUEST_BYTES)
            if end:
                self.to_client.append(data[:end])
                self.size -= freed_bytes
                self._last_stored = stored or self._last_stored
            if not (data := data[end:]):
                return
        for frame in cutter.feed(data):
            if not frame.flag & FLAG_RESPONSE:
                self._ask_client(frame)
                continue
            table = self._open if frame.opaque in self._open else self._polls
            request = table.get(frame.opaque)
            if request is None:
                self._take_other_answer(frame)
            elif request in self._probes:
                self._end_probe(request, frame)
            elif frame.code and expects_master and self._is_for_the_next_master(request, frame):
                # The request stays open, so that `disconnected` puts it back into the line.
                self.was_refused = request.was_refused = True
                self._refused.add(frame.opaque)
                self.pause()
            else:
                del table[frame.opaque]
                if not frame.code and request.code not in FOR_ANYBODY:
                    self.is_stranger = False
                if not frame.code and request.code in PLAIN_SENDS:
                    self._last_stored = request.number, frame.data
                if not request.flag & FLAG_ONEWAY:
                    self.to_client.append(frame.data)
                self._release(request, frame)

    def _end_probe(self, pop: Frame, told: Frame) -> None:
        """Answer a pop after the broker has answered its probe.

        If the broker is trmq's, the pop gets an empty answer, and the client pops again at once. Otherwise it gets a refusal, and the
        client pauses.
        """
        self._broker_is_trmq = NONCE in told.command().ext
        command = pop.command()
        answer = empty_answer(command) if self._broker_is_trmq else not_master_answer(command, ResponseCode.NO_PERMISSION, NO_POPS)
        del self._polls[pop.opaque]
        self._answer(pop, answer or b"")

    def _is_for_the_next_master(self, request: Frame, refusal: Frame) -> bool:
        """Whether the broker says that it is not the master, and the request can be repeated at the next one. Sets `doubts_master`."""
        if treatment_of(request.code) is Treatment.FAIL or not isinstance(refusal_of(refusal.command()), NotTheMaster):
            return False
        self.doubts_master = True
        return self.is_portable

    def _take_other_answer(self, answer: Frame) -> None:
        """Take an answer that belongs to no open request. One to the greeting advances the greeting, and any other goes to the client."""
        if not self._greeting or self._greeting[0].opaque != answer.opaque:
            self.to_client.append(answer.data)
        elif answer.code and self._is_for_the_next_master(self._greeting[0], answer):  # the broker is between two roles
            self.was_refused = True
            self.pause()
        else:
            if (request := self._greeting.popleft()) is self.memberships.unchecked:
                self.memberships.note(request, answer)
            self._greet()

    def _ask_client(self, question: Frame) -> None:
        """Pass a request of the broker to the client. If it wants an answer, it gets an opaque of the proxy's own."""
        if question.flag & FLAG_ONEWAY:
            self.to_client.append(question.data)
            return
        self._question_count = (self._question_count + 1) % (1 << 31)
        self._questions[self._question_count] = question.opaque
        self._questions.pop(self._question_count - QUESTIONS_MAX, None)  # a client need not answer
        self.to_client.append(_with_opaque(question, self._question_count))


def _two_way(request: Frame) -> bytes:
    """The request's frame without the one-way flag, so that the broker answers it."""
    return encode_command(replace(request.command(), flag=request.flag & ~FLAG_ONEWAY))


def _with_opaque(frame: Frame, opaque: int) -> bytes:
    return frame.data if frame.opaque == opaque else encode_command(replace(frame.command(), opaque=opaque))
