"""`Keeper`: tells the brokers that a push consumer lives, and which messages have reached it. They then keep its leases.

So a lease outlasts the endpoint that made it, and its receipt stays valid at every endpoint (`broker.clients.holders`). Apache's broker
cannot do this. Its leases stay in `Leases.renewed`, and only this endpoint renews them.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from functools import partial

import trio

from trmq.errors import RemoteRefused, TrmqError
from trmq.message import RETRY_TOPIC_BYTES_MAX
from trmq.runtime.signals import Signal, paced
from trmq.wire.bodies import encode_body
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.keeping import KeepLeases, KeptBody, Lent
from trmq.wire.names import retry_topic
from trmq.wire.pop import real_topic

from .flow import Flow, quietly, run, together
from .leases import Lease, Leases, Loan
from .links import Links
from .status import ITEMS_MAX
from .topics import Topics

CONFIRM_S = 1.0
"""Deliveries are confirmed together after this time. A consumer that keeps up has acknowledged most of them by then."""
TRIES_S = 120.0
"""After this time, a receive's first invisible time has surely ended. Its broker then needs no news of it."""
LOANS_A_REQUEST = 64
CANNOT_KEEP = "cannot keep leases"
"""A key in a connection's `state`."""


def holder_of(user: str, client_id: str) -> int:
    """The same at each endpoint, and never 0. It includes the user, so that nobody speaks for another user's client."""
    return int.from_bytes(hashlib.sha256(repr((user, client_id)).encode()).digest()[:7]) + 1


def lent_of(leases: list[Lease]) -> list[Lent]:
    found: dict[object, Lent] = {}
    for lease in leases:
        handle, _, lite_topic = lease.receipt
        place = real_topic(lease.topic, lease.group, handle.flag), handle.queue_id, handle.pop_ms
        found.setdefault((place, lite_topic), Lent(*place, [], lite_topic)).offsets.append(handle.offset)
    return list(found.values())


class Keeper:
    def __init__(self, holder: int, topics: Topics, links: Links, leases: Leases) -> None:
        self.holder = holder
        self.group = ""
        self.pushes: bool | None = None
        """None until a receive shows whether this is a push consumer. One whose cache is full sends no receive for a long time."""
        self._topics, self._links, self._leases = topics, links, leases
        self._consumed: dict[str, None] = {}
        self._denied: dict[str, None] = {}
        self._loans: dict[Loan, None] = {}  # those of which their broker has not heard the latest
        self._tells_life, self._news = False, Signal()

    @property
    def _may_hold(self) -> bool:
        return bool(self.group) and self.pushes is not False

    # --- what the calls show

    def names(self, group: str, topic: str | None = None) -> None:
        """The client has named its group, and a topic that it may read. The topic's name is not checked yet."""
        if group != self.group:
            self.group, self._consumed, self._denied = group, {}, {}
            self.tick()
        if topic is not None and topic not in self._consumed and len(topic) <= RETRY_TOPIC_BYTES_MAX:
            if len(self._consumed) >= ITEMS_MAX:
                del self._consumed[next(iter(self._consumed))]
            self._consumed[topic] = None
            self._denied.pop(topic, None)

    def denied(self, topic: str) -> None:
        """The client can acknowledge no message of this topic any more, but it lives on."""
        self._consumed.pop(topic, None)
        if len(self._denied) < ITEMS_MAX and len(topic) <= RETRY_TOPIC_BYTES_MAX:
            self._denied[topic] = None

    def report(self, loan: Loan) -> None:
        """The loan has got messages, or has turned out to be lost."""
        self._loans[loan] = None
        self._news.set()

    def tick(self) -> None:
        """Call it at intervals that are well below a client's lifetime. A new master knows nothing of earlier news."""
        if self._may_hold and self._leases.alive_ms():
            self._tells_life = True
            self._news.set()

    def end_held_pops(self) -> None:
        """For a stop, or when nobody waits for one of them. Apache's broker refuses this, and ends them at their time."""
        fields = KeepLeases(self.group, self.holder, self._leases.alive_ms(), stops=True)
        for conn in self._links.connections():
            conn.request_then(RequestCode.TRMQ_KEEP_LEASES, fields, b"", lambda answer: None)

    # --- its task

    async def run(self) -> None:
        """Never returns. It waits for no answer: a silent broker must not hold up the news for the others."""
        while True:
            await self._news.wait()
            await trio.sleep(CONFIRM_S)
            self._news.clear()
            async for flow in paced(await self._confirmations()):
                run(quietly(flow))
            if self._tells_life:
                self._tells_life = False
                run(quietly(self._tell_all(leaves=False)))

    async def finish(self, *, leaves: bool) -> None:
        """Tell the brokers all that is left, and wait for them. Unless the client `leaves`, other endpoints go on from there."""
        flows, done = [] if leaves else await self._confirmations(), trio.Event()
        if self._may_hold:
            flows.append(self._tell_all(leaves=leaves))

        def tell() -> Flow[None]:
            yield from together(list(map(quietly, flows)))
            done.set()

        run(tell())
        await done.wait()

    async def _confirmations(self) -> list[Flow[None]]:
        ready: dict[tuple[str, str], list[Loan]] = defaultdict(list)
        loans, self._loans = self._loans, {}
        async for loan in paced(loans):
            has_news = loan.confirmed if loan.repeated else self._unconfirmed(loan)
            if has_news and loan.arrived:
                ready[loan.group, loan.broker].append(loan)
            elif has_news:  # the sign that it has arrived may still come
                self.report(loan)
        return [
            self._confirm(alike[first : first + LOANS_A_REQUEST])
            for alike in ready.values()
            for first in range(0, len(alike), LOANS_A_REQUEST)
        ]

    def _unconfirmed(self, loan: Loan) -> list[Lease]:
        """Without those that the client has settled here, and those that have ended."""
        renewed = self._leases.renewed
        return [renewed[key] for key in loan.keys if key in renewed]

    def _confirm(self, loans: list[Loan]) -> Flow[None]:
        body = KeptBody()
        for loan in loans:
            if loan.repeated:
                body.lost += loan.confirmed
            else:
                loan.confirmed = lent_of(self._unconfirmed(loan))
                body.arrived += loan.confirmed
        try:
            keeps = yield from self._tell(loans[0].group, loans[0].topic, loans[0].broker, body)
        except TrmqError:
            for loan in loans:
                if trio.current_time() < loan.began + TRIES_S:
                    self.report(loan)
            raise
        for loan in loans:
            loan.renewed_here = not keeps
            for key in loan.keys if keeps else ():
                self._leases.renewed.pop(key, None)

    def _tell_all(self, *, leaves: bool) -> Flow[None]:
        group, denied, self._denied = self.group, list(self._denied), {}
        topics = [topic for name in (*self._consumed, *denied) if (topic := self._topics.known.get(name)) is not None]
        if not topics:  # it has sent this endpoint only heartbeats. A broker makes this topic at a group's first pop.
            topics = [(yield from self._topics.get(retry_topic(group), fresh=True))]
        tell, body = partial(self._tell, group), KeptBody(denied=denied, leaves=leaves)
        brokers = {broker: topic.name for topic in topics for broker in topic.brokers}
        yield from together([tell(topic, broker, body) for broker, topic in brokers.items()])

    def _tell(self, group: str, topic: str, broker: str, body: KeptBody) -> Flow[bool]:
        """Returns whether this broker keeps leases."""
        links = self._links
        address = links.lender(topic, broker)
        conn = links.open_to(address) or (yield from links.connect_to(address, topic, broker))
        if CANNOT_KEEP not in conn.state:
            fields = KeepLeases(group, self.holder, self._leases.alive_ms())
            try:
                yield from links.request(topic, broker, RequestCode.TRMQ_KEEP_LEASES, fields, encode_body(body))
            except RemoteRefused as error:
                if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                    raise
                conn.state[CANNOT_KEEP] = True
        return CANNOT_KEEP not in conn.state
