"""`Keeper`: tells the brokers that a push consumer is alive, and which messages have reached it. They then keep its leases.

A *lease* hides a popped message from the rest of its group until an ack, or until its invisible time ends. A gRPC push consumer renews no
lease, and behind a load balancer each of its calls may reach another endpoint. So trmq's broker *keeps* such a lease for as long as its
*holder*, the client, is alive (`broker.services.clients.holders`). The lease then outlasts this endpoint, and its receipt is valid at each
endpoint.

The request TRMQ_KEEP_LEASES carries two kinds of reports:

* A *confirmation* names the messages of responses that have reached the client. Only confirmed leases are kept. A lease that is kept by
  mistake hides its message for three hours, while one that is not kept only repeats it after 30 s. So in doubt nothing is confirmed.
* A *liveness report* says for how much longer the client counts as alive. Each request includes one.

Apache's broker does not know the request. Its leases stay in `Leases.tracked`, and only this endpoint renews them.

A `Flow` is a generator that waits without a task: read `yield from` as `await`, and `start` as starting a task (see `flow`).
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
from trmq.wire.codes import RequestCode, is_unknown_request
from trmq.wire.command import Command
from trmq.wire.keeping import HOLDS_NOTHING, KeepLeases, KeptBody, Lent
from trmq.wire.names import retry_topic
from trmq.wire.pop import real_topic

from .flow import Background, Flow, gather, ignoring_errors
from .leases import Lease, Leases, PushReceive
from .links import Links, LinkState
from .status import ITEMS_MAX
from .topics import Topics

CONFIRM_DELAY_S = 1.0
"""Deliveries are confirmed together after this time. A consumer that keeps up has acknowledged most of them by then."""
CONFIRM_RETRY_S = 120.0
"""A failed confirmation is retried until this long after its receive began. By then the long polling (at most 60 s) and the first
invisible time (30 s) have ended, so there is no lease left to confirm."""
WITHOUT_LEASES_S = 12.0
"""The pause after a liveness report of an idle consumer for which no broker keeps a lease. The consumer may get a lease through another
endpoint at any time. The next report, and a retry, come within that lease's first invisible time."""
RECEIVES_PER_REQUEST = 64
"""Bounds the size of one confirmation, and so the broker's work for it."""


def holder_of(user: str, client_id: str) -> int:
    """The number by which brokers know a client: the same at each endpoint, and never 0, which means no holder.

    It includes the user. Otherwise another user could send this client id, and extend or end the client's leases.
    """
    return int.from_bytes(hashlib.sha256(repr((user, client_id)).encode()).digest()[:7]) + 1


def _by_pop(leases: list[Lease]) -> list[Lent]:
    """The leases as the request lists them: one entry for the offsets of each pop in each queue or lite topic."""
    found: dict[object, Lent] = {}
    for lease in leases:
        handle, _, lite_topic = lease.receipt
        place = real_topic(lease.topic, lease.group, handle.flag), handle.queue_id, handle.pop_ms
        found.setdefault((place, lite_topic), Lent(*place, [], lite_topic)).offsets.append(handle.offset)
    return list(found.values())


class Keeper:
    """Sends the confirmations and the liveness reports of one session. `holder` is the client's number from `holder_of`."""

    def __init__(self, holder: int, topics: Topics, links: Links, leases: Leases, background: Background) -> None:
        self.holder = holder
        self.group = ""
        """The client's consumer group. Empty until a call has named one."""
        self.is_push_consumer: bool | None = None
        """None until a receive shows the kind of consumer. Once True, it stays True."""
        self._topics = topics
        self._links = links
        self._leases = leases
        self._background = background
        self._consumed: dict[str, None] = {}
        """The topics that the client reads, oldest first. Their brokers get the liveness reports."""
        self._denied: dict[str, None] = {}
        """The topics that the client may no longer read. The next liveness report names them, and the brokers release their messages."""
        self._unreported: dict[PushReceive, None] = {}
        """The receives whose confirmation, or its withdrawal, is still to be sent."""
        self._liveness_is_due = False
        self._pauses_until = 0.0
        """Until this time of Trio, an idle consumer needs no liveness report. See `WITHOUT_LEASES_S`."""
        self._has_work = Signal()

    @property
    def _may_have_leases(self) -> bool:
        # A consumer of unknown kind counts too. After a restart of the endpoint, a push consumer with a full cache sends only
        # heartbeats. Without reports its leases would end, and other consumers would repeat its running jobs.
        return bool(self.group) and self.is_push_consumer is not False

    # --- input from the session and its calls

    def note_subscription(self, group: str, topic: str | None = None) -> None:
        """Record the consumer group that a call has named, and perhaps a topic that the client may read.

        The topic may not exist: the name comes from the client, so its length and the number of names are bounded here.
        """
        if group != self.group:
            self.group = self._links.group = group
            self._consumed = {}
            self._denied = {}
            # The client may come from an endpoint that has died. The brokers' last report of it is old, so do not wait for a tick.
            self.tick()
        if topic is not None and topic not in self._consumed and len(topic) <= RETRY_TOPIC_BYTES_MAX:
            if len(self._consumed) >= ITEMS_MAX:
                del self._consumed[next(iter(self._consumed))]
            self._consumed[topic] = None
            self._denied.pop(topic, None)

    def note_denied(self, topic: str) -> None:
        """Record that the client has lost its right to read this topic. It stays alive but cannot ack, so its leases there must end."""
        self._consumed.pop(topic, None)
        if len(self._denied) < ITEMS_MAX and len(topic) <= RETRY_TOPIC_BYTES_MAX:
            self._denied[topic] = None

    def queue_report(self, receive: PushReceive) -> None:
        """Queue a receive for the next confirmation: it has got messages, or its confirmed response has turned out to be lost."""
        if not self._unreported:
            self._has_work.set()
        self._unreported[receive] = None

    def tick(self, *, is_idle: bool = False) -> None:
        """Ask for a liveness report. Call it at intervals well below `ALIVE_MS`.

        A report is sent also if the client has made no call since the last one: a new master has none of the earlier reports.
        """
        if not self._may_have_leases or not self._leases.alive_ms():
            return
        if not is_idle or self._denied:
            self._liveness_is_due = True
            self._has_work.set()
        elif trio.current_time() >= self._pauses_until:
            # An idle consumer has no confirmation to wait for, so the report leaves at once, without waking the task.
            self._background.start(self._report_liveness(leaves=False))

    def end_held_pops(self) -> None:
        """Make the brokers answer this client's long-polling pops now: the endpoint is stopping, or the client has cancelled a receive.

        Apache's broker refuses the request, and holds the pops until their time is over.
        """
        fields = KeepLeases(self.group, self.holder, self._leases.alive_ms(), stops=True)
        for conn in self._links.connections():
            conn.request_then(RequestCode.TRMQ_KEEP_LEASES, fields, b"", lambda answer: None)

    # --- the keeper's task

    async def run(self) -> None:
        """Send the queued confirmations and the due liveness report, `CONFIRM_DELAY_S` after the first of them was asked for.

        Never returns. It waits for no answer: a silent broker must not delay the reports to the others.
        """
        while True:
            await self._has_work.wait()
            await trio.sleep(CONFIRM_DELAY_S)
            self._has_work.clear()
            async for flow in paced(await self._confirmations()):
                self._background.start(flow)
            if self._liveness_is_due:
                self._liveness_is_due = False
                self._background.start(self._report_liveness(leaves=False))

    async def finish(self, *, leaves: bool) -> None:
        """Send the last reports, and wait for the answers.

        If the client `leaves`, the brokers release all its messages. Otherwise this endpoint is stopping: it confirms what has arrived,
        so that those leases last while the client goes on at another endpoint.
        """
        flows = [] if leaves else await self._confirmations()
        done = trio.Event()
        if self._may_have_leases:
            flows.append(self._report_liveness(leaves=leaves))

        def send() -> Flow[None]:
            try:
                yield from gather(list(map(ignoring_errors, flows)))
            finally:
                done.set()

        self._background.start(send())
        await done.wait()

    async def _confirmations(self) -> list[Flow[None]]:
        """Take the queued receives, and return a flow for each request that they need. The flows are not started yet."""
        ready: dict[tuple[str, str], list[PushReceive]] = defaultdict(list)
        receives = self._unreported
        self._unreported = {}
        async for receive in paced(receives):
            # The client repeats a receive whose response it did not get, although a balancer may have answered the ping for it. Then
            # only an earlier confirmation needs a request, to withdraw it.
            needs_report = receive.confirmed if receive.repeated else self._unconfirmed(receive)
            if needs_report and receive.arrived:
                ready[receive.group, receive.broker].append(receive)
            elif needs_report:
                # The client's answer to the ping may still come. If it never does, `Leases.renew` forgets the leases, which ends this.
                self.queue_report(receive)
        return [
            self._confirm(same_broker[first : first + RECEIVES_PER_REQUEST])
            for same_broker in ready.values()
            for first in range(0, len(same_broker), RECEIVES_PER_REQUEST)
        ]

    def _unconfirmed(self, receive: PushReceive) -> list[Lease]:
        """The leases of this receive that are still tracked: not acknowledged at this endpoint, not kept by the broker, not forgotten."""
        tracked = self._leases.tracked
        return [tracked[key] for key in receive.keys if key in tracked]

    def _confirm(self, receives: list[PushReceive]) -> Flow[None]:
        """Confirm or withdraw these receives in one request. They have the same consumer group and the same broker group."""
        body = KeptBody()
        for receive in receives:
            if receive.repeated:
                body.lost += receive.confirmed
            else:
                # Recorded before the request: if its answer is lost, the broker may keep these leases, and a withdrawal must name them.
                receive.confirmed = _by_pop(self._unconfirmed(receive))
                body.arrived += receive.confirmed
        try:
            keeps = (yield from self._send(receives[0].group, receives[0].topic, receives[0].broker, body)) is not None
        except TrmqError:
            # The master has died or is cut off. Without another try the leases would end, and running jobs would be repeated.
            for receive in receives:
                if trio.current_time() < receive.began + CONFIRM_RETRY_S:
                    self.queue_report(receive)
            raise
        for receive in receives:
            receive.renewed_here = not keeps
            # A kept lease needs no renewal, and its first receipt stays valid. So the endpoint forgets it.
            for key in receive.keys if keeps else ():
                self._leases.tracked.pop(key, None)

    def _report_liveness(self, *, leaves: bool) -> Flow[None]:
        """Send a liveness report to each broker group that may have leases of this client."""
        group = self.group
        denied = list(self._denied)
        self._denied = {}
        topics = [topic for name in (*self._consumed, *denied) if (topic := self._topics.known.get(name)) is not None]
        if not topics:
            # The client has sent this endpoint only heartbeats, which name no topic. A broker creates the group's retry topic at the
            # first pop, so the route of that topic lists the brokers that may have leases.
            topics = [(yield from self._topics.get(retry_topic(group), fresh=True))]
        send = partial(self._send, group)
        body = KeptBody(denied=denied, leaves=leaves)
        brokers = {broker: topic.name for topic in topics for broker in topic.brokers}
        began = trio.current_time()
        answers = yield from gather([send(topic, broker, body) for broker, topic in brokers.items()])
        if all(answer is None or HOLDS_NOTHING in answer.ext for answer in answers):
            self._pauses_until = began + WITHOUT_LEASES_S

    def _send(self, group: str, topic: str, broker: str, body: KeptBody) -> Flow[Command | None]:
        """Send TRMQ_KEEP_LEASES once, without a retry. Returns the answer, or None if this broker keeps no leases."""
        links = self._links
        address = links.consumer_address(topic, broker)
        conn = links.open_to(address) or (yield from links.connect_to(address, topic, broker))
        if not conn.states[LinkState].can_keep_leases:
            return None
        fields = KeepLeases(group, self.holder, self._leases.alive_ms())
        try:
            return (yield from links.request(topic, broker, RequestCode.TRMQ_KEEP_LEASES, fields, encode_body(body)))
        except RemoteRefused as error:
            if not is_unknown_request(error.code, error.remark):
                raise
        # Apache's broker, or an older trmq. Only the connection remembers that, so an upgraded broker is asked again.
        conn.states[LinkState].can_keep_leases = False
        return None
