"""`Backlog`: holds a producer's requests for one topic while a broker group has no master, and sends them to the next one in call order.

A send joins it if its master was lost or has refused it for not being the master. A send to a fixed queue also joins while others wait, so
that it cannot overtake them. A send that a broker has got before is *repeated*: it has a mark of `wire.repeat`, and is stored once.

To *post* a request is to write it to the connection, with a callback for its answer. A backlog posts all its requests in one step, and is
then empty. Rejected: waking the tasks of the sends, because they run in any order.

A try is *open* until it has an answer or has failed. The *origin* of a connection is its local address, which a broker stores as the born
host of its records. A repeat's mark names the origins on which the first copy may have come.

Upholds P-ONCE-3, P-ONCE-5.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from functools import partial
from itertools import count
from math import inf
from operator import attrgetter

import attrs
import trio

from trmq.client.core.broker_session import BrokerSession
from trmq.client.core.instance import Instance
from trmq.client.core.new_masters import LAST_ANSWERS_S
from trmq.client.values.retry import Verdict, judge_send
from trmq.errors import ConnectionLost, RequestTimeout, TrmqError
from trmq.host import Buffer
from trmq.message import MessageQueue, encode_host
from trmq.remoting import Connection
from trmq.remoting.pending import catch_up
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.command import Command
from trmq.wire.hand_over import NotTheMaster, master_is_changing, refusal_of
from trmq.wire.headers import Header
from trmq.wire.repeat import ORIGINS_MAX, RETURNED_AS, UNIQUE_MARK, client_origin

from .publish_routes import HAND_OVER_S, LOOK_S

EARLIER_TRIES_S = 2 * LAST_ANSWERS_S
"""How long a backlog waits for the tries that are still open at the former master. By then that connection is reset."""
Broken = deque[tuple[str, str]]
"""The address and the origin of a group's last connections that have ended with open sends, the newest first."""
next_number = count().__next__
"""Returns the next call number. A backlog sorts its requests by these numbers."""


def is_for_next_master(answer: Command, *, is_send: bool = True) -> bool:
    """Whether the broker has done nothing, because it is not the master, or may not be.

    A slave refuses a transaction's end with SLAVE_NOT_AVAILABLE. For a send, that code says that the message is stored."""
    is_stored = is_send and judge_send(answer.code) is Verdict.STORED
    return not is_stored and isinstance(refusal_of(answer), NotTheMaster)


@attrs.define(eq=False)
class Carried:
    """A request in a backlog, with the state of its tries. Times are those of Trio's clock."""

    number: int
    """Its place in the order of the calls (`next_number`)."""
    queue: MessageQueue
    code: int
    fields: Header | Mapping[str, str]
    body: Buffer = b""
    is_send: bool = True
    """False for a request that may be repeated without a mark, such as the end of a transaction."""
    is_ordered: bool = False
    """It is a send to a fixed queue."""
    deadline: float = inf
    """The caller waits for no answer beyond this time."""
    repeat_until: float = inf
    """After a try with an unknown outcome, the caller waits for no master beyond this time."""
    unknown: bool = False
    """A try may have stored the request."""
    address: str = ""
    """The address of the broker that got the last try."""
    post: object | None = None
    """A token for the open try, or None if there is none. It identifies late answers to earlier tries, which are ignored."""
    is_in_window: bool = False
    """The backlog has entered the window for the open try, and must leave it when that try ends."""
    answer: Command | None = None
    problem: TrmqError | None = None
    """Why the last try has failed."""
    changed: Signal = attrs.Factory(Signal)
    """Wakes the caller in `Backlog.carry`."""

    @property
    def master_until(self) -> float:
        """Until when the request may wait for a master."""
        return self.repeat_until if self.unknown else self.deadline


class Backlog:
    """The waiting requests of one topic and broker group. It has a task only while requests wait.

    It also tracks the sends to fixed queues that `Sender` makes directly. They may still fail and join, and later sends must not overtake
    them.
    """

    def __init__(self, instance: Instance, topic: str, name: str, broken: Broken) -> None:
        self._instance = instance
        self._topic = topic
        self._name = name
        self._broken = broken
        self.waiting: dict[Carried, None] = {}
        """The requests that wait for a master, as an ordered set. A posted request is not in it."""
        self._open: dict[int, str] = {}
        """Call number -> broker address, for the open tries that must stay ahead of later ones."""
        self._address = ""
        """The address of the latest such try."""
        self._dialling = 0
        """The number of sends that wait for a connection in `dial`."""
        self._closed = Broadcast()
        """Notified when an open try ends while requests wait."""
        self._refused_on: Connection | None = None
        """The connection on which a broker has just refused a request. The backlog pauses before it uses that one again."""
        self._is_running = False

    # --- for a try that the caller's task makes directly

    def holds_back(self, address: str) -> bool:
        """Whether a send to a fixed queue at this address could overtake earlier ones."""
        return bool(self.waiting) or (address != self._address and bool(self._open))

    async def dial(self, address: str, *, timeout: float) -> Connection:
        """The connection for a send to a fixed queue. Raises like `RemotingClient.connection`."""
        self._dialling += 1
        try:
            return await self._instance.remoting.connection(address, timeout=timeout)
        finally:
            self._dialling -= 1

    @property
    def has_unposted(self) -> bool:
        """Whether a send that has just got its connection must join the backlog to keep its order.

        That is so if other sends have lost their connection, or are still waiting for the same one.
        """
        return bool(self.waiting or self._dialling)

    def opened(self, number: int, address: str) -> None:
        """Record that the call `number` has an open try at `address`. Call `closed` when the try ends."""
        self._open[number] = self._address = address

    def closed(self, number: int) -> None:
        if self._open.pop(number, None) is not None and self.waiting:
            self._closed.notify_all()

    def note_failure(self, request: Carried, address: str, conn: Connection | None, outcome: Command | TrmqError) -> None:
        """Record that a try has lost its connection, or has got a temporary refusal."""
        if isinstance(outcome, TrmqError):
            request.problem = outcome
            request.unknown |= not outcome.definite
            # The broker may have stored the request. The marks of the repeats name this connection, so that the master finds that copy.
            if conn is not None and not outcome.definite and (one := (address, _origin(conn))) not in self._broken:
                self._broken.appendleft(one)
            self._instance.health.lost(address)
        else:
            assert conn is not None
            request.problem = refusal_of(outcome)
            conn.state_of(BrokerSession).hands_over |= master_is_changing(outcome.code, outcome.remark, outcome.ext)
            self._refused_on = conn

    # --- waiting

    async def ask(self, request: Carried) -> Command:
        """Ask the master with a request that is not a send, and return the answer. Raises like `Connection.request`.

        If a trmq master is lost or replaced, the request goes to the next master, so it must be safe to repeat. Other brokers get it only
        once.
        """
        instance = self._instance
        may_repeat = self._name in instance.health.elects
        if (address := instance.master(self._topic, self._name)) is not None and not (may_repeat and self.waiting):
            conn = None
            try:
                conn = await instance.remoting.connection(address, timeout=request.deadline - trio.current_time())
                answer = await conn.request(request.code, request.fields, timeout=max(0.0, request.deadline - trio.current_time()))
            except ConnectionLost as error:
                self.note_failure(request, address, conn, error)
            else:
                if not (may_repeat and is_for_next_master(answer, is_send=request.is_send)):
                    return answer
                self.note_failure(request, address, conn, answer)
        if may_repeat:
            await self.carry(request)
        if request.answer is None:
            raise request.problem or self.no_master()
        return request.answer

    def no_master(self) -> ConnectionLost:
        return ConnectionLost(f"broker {self._name!r} has no master now", definite=True)

    async def carry(self, request: Carried, leave_at: float = inf) -> None:
        """Put the request into the backlog, and wait until a master answers or the time is over.

        `request.answer` then has the answer, or None. A request that is certainly not stored returns earlier: at `leave_at`, or when the
        window has no room for it.
        """
        request.answer = None
        self._join(request)
        try:
            while (is_open := request.post is not None) or request in self.waiting:
                due = request.deadline if is_open else min(request.master_until, inf if request.unknown else leave_at)
                if trio.current_time() >= due:
                    break
                with trio.move_on_at(due):
                    await request.changed.wait()
                if request.post is not None:
                    # A busy event loop may have reached the deadline before it has read the answer.
                    await catch_up(request.changed, request.deadline)
        finally:
            self.waiting.pop(request, None)
            if request.post is not None:
                # The time is over, or the caller is cancelled, while a try is open. The broker may still store the request.
                self._close(request)
                request.unknown = True
                request.problem = RequestTimeout(f"no answer from {request.address} to request {request.code} in time", definite=False)
                self._instance.health.suspect(request.address)

    def _join(self, request: Carried) -> None:
        """Add the request to `waiting`, and start the backlog's task if necessary. Does nothing if the client is closed."""
        if self._instance.remoting.closed:
            return
        self.waiting[request] = None
        if not self._is_running:
            self._is_running = True
            self._instance.nursery.start_soon(self._run)

    async def _run(self) -> None:
        """Wait for a master, connect to it, and post the waiting requests. Ends when none is left."""
        try:
            while self.waiting and not self._instance.remoting.closed:
                if (address := self._master()) is None:
                    await self._wait_for_news(LOOK_S)
                elif (conn := await self._connect(address)) is not None and address == self._master():
                    self._post_all(address, conn)
        finally:
            self._is_running = False
            self._release()

    def _master(self) -> str | None:
        return self._instance.live_master(self._topic, self._name)

    async def _wait_for_news(self, seconds: float) -> None:
        """Ask for a new route, and wait up to `seconds` for a broker to return or to appear."""
        self._instance.refresh_soon(self._topic)
        with trio.move_on_after(seconds):
            await self._instance.health.wait_for_change()

    async def _connect(self, address: str) -> Connection | None:
        """A connection on which the requests may be posted now. None after a wait that may have brought another master."""
        try:
            conn = await self._instance.remoting.connection(address, timeout=LOOK_S)
        except ConnectionLost as error:
            for request in self.waiting:
                request.problem = error
            self._instance.health.lost(address)
            return None
        # This broker has just refused, for example during a hand-over. Without a pause, the requests would be refused in a tight loop.
        if conn is self._refused_on:
            self._refused_on = None
            await self._wait_for_news(HAND_OVER_S)
            return None
        # Earlier sends are still connecting, or are open at the former master. If they fail, they join, and must be posted first.
        with trio.move_on_after(EARLIER_TRIES_S):
            while self._dialling or any(at != address for at in self._open.values()):
                await self._closed.wait()
        return None if conn.reason else conn

    # --- posting

    def _post_all(self, address: str, conn: Connection) -> None:
        """Post the waiting requests in the order of their calls, and wake their callers.

        A repeat needs no room in the window, because it has fitted before. Any other send is posted only if the window has room. If not, it
        returns to its caller, as does a request whose time is over.
        """
        now = trio.current_time()
        window = self._instance.windows[self._name]
        requests = sorted((request for request in self.waiting if now < request.master_until), key=attrgetter("number"))
        mark = _mark(self._broken, address, conn, self._instance.client_id)
        for request in requests:
            needs_room = request.is_send and not request.unknown
            request.is_in_window = needs_room and window.enter_now(len(request.body))
            if request.is_in_window or not needs_room:
                request.address = address
                request.post = object()
                self.opened(request.number, address)
                own_mark = mark if request.is_send and request.unknown else None
                then = partial(self._ended, request, request.post, conn)
                conn.request_then(request.code, request.fields, request.body, then, mark=own_mark)
        self._release()

    def _release(self) -> None:
        """Empty `waiting`, and wake the callers. A caller whose request was not posted returns without an answer."""
        waiting = self.waiting
        self.waiting = {}
        for request in waiting:
            request.changed.set()

    def _ended(self, request: Carried, post: object, conn: Connection, outcome: Command | ConnectionLost) -> None:
        """Handle the outcome of the posted try `post`: keep the answer, or put the request back to wait for a master."""
        if request.post is not post:  # its caller has left
            return
        if isinstance(outcome, ConnectionLost) or is_for_next_master(outcome, is_send=request.is_send) or _leaves_doubt(request, outcome):
            self.note_failure(request, request.address, conn, outcome)
            self._join(request)
        else:
            request.answer = outcome
        self._close(request)
        request.changed.set()

    def _close(self, request: Carried) -> None:
        """End the request's open try, and free its room in the window."""
        request.post = None
        self.closed(request.number)
        if request.is_in_window:
            self._instance.windows[self._name].leave(len(request.body))


def _leaves_doubt(request: Carried, answer: Command) -> bool:
    """Whether a refused repeat must be tried again at this group, because its outcome is still unknown.

    A new master may have the first copy, and still refuse the repeat, for example while its slaves are connecting. An ordered send fails
    instead, because the master may have stored the next one.
    """
    return request.is_send and request.unknown and not request.is_ordered and judge_send(answer.code) is Verdict.TRY_ANOTHER


def _origin(conn: Connection) -> str:
    return encode_host(conn.local).hex()


def _mark(broken: Broken, address: str, conn: Connection, client_id: str) -> str:
    """The mark for the repeats on `conn`. It has the client's id and the origins of all broken connections.

    A broker reads the origins only in the first repeat of a connection. So each mark names the origins of all repeats.
    """
    origins = [client_origin(client_id), *(origin for _, origin in broken)]
    # A broken connection went to this same broker. With the origin of the present connection, the broker can detect NAT.
    if any(at == address for at, _ in broken):
        origins.append(RETURNED_AS + _origin(conn))
    return " ".join((UNIQUE_MARK, *origins))


class Backlogs(dict[tuple[str, str], Backlog]):
    """The backlogs by topic and broker name, made on first use. All producers of a client share them."""

    def __init__(self, instance: Instance) -> None:
        super().__init__()
        self._instance = instance
        self._broken: defaultdict[str, Broken] = defaultdict(lambda: deque(maxlen=ORIGINS_MAX - 1))

    def __missing__(self, place: tuple[str, str]) -> Backlog:
        topic, name = place
        backlog = self[place] = Backlog(self._instance, topic, name, self._broken[name])
        return backlog
