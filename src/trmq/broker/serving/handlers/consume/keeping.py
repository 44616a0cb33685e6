"""TRMQ_KEEP_LEASES: a gRPC endpoint reports that a push consumer is alive, which messages it has, and which it gives back.

`clients.holders` explains *holders* and *kept* leases.

The answer does not wait for the journal. If a record is lost, its messages only come again after their first invisible time.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

import trio
from msgspec.structs import replace

from trmq.broker.base.turns import Work, patiently
from trmq.broker.features.lite.service import lite_topic_of, loan_place
from trmq.broker.features.pop.journal import span
from trmq.broker.features.pop.progress import Lease, Place, Progress
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError
from trmq.remoting import Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import decode_in_steps
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.keeping import ALIVE_MS_MAX, HOLDS_NOTHING, KeepLeases, KeptBody, Lent
from trmq.wire.names import TOPIC_LENGTH_MAX
from trmq.wire.pop import MESSAGES_MAX, asked_topic

from .ack import current_progress


def keep_leases(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Apply an endpoint's report to the leases of one holder. The answer says if the holder has nothing left.

    The request changes only leases that this holder's own pops have made, so the right for the group is enough.
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(KeepLeases)
    body = (yield from decode_in_steps(command.body, KeptBody)) if command.body else KeptBody()
    if not header.holder or not 0 <= header.alive_ms <= ALIVE_MS_MAX:
        raise RemoteProtocolError(
            f"a request to keep popped messages invisible needs the header fields holder (not 0) and aliveMs (0 to {ALIVE_MS_MAX})",
            ResponseCode.INVALID_PARAMETER,
        )
    if header.stops:
        yield partial(broker.holds.end_all, conn)
    opened.pops.check()
    _note_for_operators(broker, conn, header, body.denied)
    keeping = Keeping(opened, header)
    if keeping.may_hold():
        keeping.heard()
    for entries, kept in (body.arrived, True), (body.lost, False):
        for lent in entries:
            if keeping.pace.due():
                yield
            yield from patiently(partial(keeping.mark, lent, kept=kept))
    if (body.leaves or body.denied) and keeping.may_hold():
        yield from keeping.give_back(None if body.leaves else frozenset(body.denied))
    holds_nothing = broker.holders.holds_nothing(header.consumer_group, header.holder, trio.current_time())
    return encode_response(command, ResponseCode.SUCCESS, {HOLDS_NOTHING: "true"} if holds_nothing else None)


def _note_for_operators(broker: BrokerProcess, conn: Connection, header: KeepLeases, denied: list[str]) -> None:
    """Note for reports which holder a member is, and that a client was denied a topic.

    An endpoint checks the rights of its clients itself, so this is all that a broker hears of a refusal.
    """
    online = broker.clients.consumers.get(header.consumer_group)
    if online is not None and (member := online.members.get(conn)) is not None:
        member.holder = header.holder
    if denied:
        reason = f"the user of a gRPC client lacks the permission Sub on the consumer group or on topic {denied[0][:TOPIC_LENGTH_MAX]}"
        broker.guard.of_groups.note(header.consumer_group, reason, trio.current_time())


class Keeping:
    """Changes the leases of one holder, for one request."""

    def __init__(self, opened: OpenStore, header: KeepLeases) -> None:
        self.pace = Pace()
        self._broker = opened.broker
        self._opened = opened
        self._group = header.consumer_group
        self._holder = header.holder
        self._alive_ms = header.alive_ms

    def may_hold(self) -> bool:
        return self._broker.holders.may_hold(self._group, self._holder, trio.current_time())

    def heard(self) -> None:
        self._broker.holders.heard(self._group, self._holder, trio.current_time(), self._alive_ms)

    def mark(self, lent: Lent, *, kept: bool) -> None:
        """Mark the leases of one pop as kept, or as not kept.

        A message may have been acknowledged, failed or lent again meanwhile, also through another endpoint. Such a message stays as it is.
        """
        if len(lent.offsets) > MESSAGES_MAX:
            complaint = (
                f"an entry of a request to keep popped messages invisible may name up to {MESSAGES_MAX} offsets of one pop: send one "
                "entry for each pop"
            )
            raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
        lite = lent.lite_topic is not None
        place = loan_place(self._group, lent.topic, lent.lite_topic or "") if lite else Place(self._group, lent.topic, lent.queue_id)
        if (progress := self._progress(place, lite=lite)) is None:
            return
        held = self._held(progress, lent.offsets)
        if changed := [(offset, replace(lease, kept=kept)) for offset, lease in held if lease.pop_ms == lent.pop_ms]:
            self.heard()
            self._lend(progress, changed, lite=lite)

    def give_back(self, topics: frozenset[str] | None) -> Work[None]:
        """Make the holder's messages of these topics (None: of all) visible at once. Their delivery does not count as an attempt."""
        for table, lite in (self._opened.pops.table, False), (self._opened.lite.loans, True):
            for place in list(table):
                if self.pace.due():
                    yield
                if place.group != self._group or (progress := table.get(place)) is None:
                    continue
                if topics is None or (lite_topic_of(place)[0] if lite else asked_topic(place.topic, place.group)) in topics:
                    offsets = list(progress.leases)
                    for first in range(0, len(offsets), MESSAGES_MAX):
                        if self.pace.due():
                            yield
                        yield from patiently(partial(self._give_back, place, offsets[first : first + MESSAGES_MAX], lite=lite))

    def _give_back(self, place: Place, offsets: list[int], *, lite: bool) -> None:
        if (progress := self._progress(place, lite=lite)) is not None and (held := self._held(progress, offsets)):
            self._lend(progress, [(offset, lease.changed(trio.current_time(), free=True)) for offset, lease in held], lite=lite)

    def _progress(self, place: Place, *, lite: bool) -> Progress | None:
        if lite:
            return self._opened.lite.loans.get(place)
        return current_progress(self._opened, place) if place in self._opened.pops.table else None

    def _held(self, progress: Progress, offsets: Iterable[int]) -> list[tuple[int, Lease]]:
        """The holder's leases that have not ended."""
        now = trio.current_time()
        leases = [(offset, progress.leases[offset]) for offset in offsets if offset in progress.leases]
        return [(offset, lease) for offset, lease in leases if lease.holder == self._holder and lease.until > now]

    def _lend(self, progress: Progress, leases: list[tuple[int, Lease]], *, lite: bool) -> None:
        """Store changed leases, and write them to the journal."""
        pops = self._opened.pops
        now = trio.current_time()
        for offset, lease in leases:
            (self._opened.lite.loans if lite else pops.table).lend(progress, (offset,), lease)
        if not lite:  # loans of lite topics have no journal
            pops.writer.note([span(progress.place, offset, offset + 1, [(offset, lease)], now) for offset, lease in leases])
            pops.states.moved(progress)
