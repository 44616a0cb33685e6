"""`KeptLink`: keeps a client's connection to the proxy open while the broker behind it changes.

It is the driver of a `RelaySession`, which decides what becomes of each request. This module reads and writes both connections, counts
their memory in the proxy's `Rooms`, connects to one broker after another, and ends the link.

A broker's connection ends with a reset, so that a former master does not get its last bytes when a partition heals.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf

import trio

from trmq.common import client_times
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.host import Address, Channel, Host, Receiver, layers_of
from trmq.message import encode_host
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.codes import FLAG_RESPONSE, ResponseCode
from trmq.wire.command import Command, encode_command
from trmq.wire.frame import FRAME_BYTES_MAX, HEADER_BYTES_MAX

from .channel import BrokenChannel, channel_of, run_to_end
from .destination import DIAL_AGAIN_S, DIAL_S, LAST_ANSWERS_S, Destination
from .frames import FrameCutter
from .room import READ_BYTES, Intake, Rooms
from .session import BROKER_LOST, GIVEN_UP_S, RelaySession

LINK_BYTES_MAX = 32 << 20
"""With more bytes of waiting and open requests, a link stops reading from its client. This also bounds the step that puts the open requests
back into the session's line."""
ANSWER_BYTES_MAX = 8 * FRAME_BYTES_MAX
UNHEARD_BROKERS_MAX = 10
"""The link ends after this many short connections in a row on which the broker has sent nothing. A broker at its limit of connections, for
example, closes each one at once."""
GREETING_S = 5.0
"""A broker's time to answer the greeting (see `session`). Nothing else is written during the greeting. So no reset would tell that the
broker's machine has rebooted."""
NUDGE_S = 1.0
NUDGE = encode_command(Command(code=ResponseCode.SUCCESS, opaque=-1, flag=FLAG_RESPONSE))
"""An answer to no request. It needs no signature, and a broker drops it."""
SILENT_S = 25.0
"""A client that has been silent for this long gets its next broker only when it sends again. A live consumer is never silent for so long. A
frozen one that its broker has expelled must not be announced again."""
LULL_S = 0.5
"""How long a link that must end waits for a moment without open requests."""
LAST_WORDS_S = 0.5
"""How long a link that ends may take to send the errors for its open requests."""
BROKER_CLOSES_S = 30.0
"""After the client has closed its connection: how long the broker has to read the last requests and close too."""
READ_S = 0.01
"""The client's time to read its last answers, before the reset that may discard them."""
STOPPING = "the proxy is stopping"
UNREACHABLE = "the proxy cannot reach a broker of this group: see `trmq ha status`"


class KeptLink:
    """One client's connection, and the connection to its present broker.

    * `host` knows the layers of the streams, such as TLS.
    * `reach` connects to the destination's broker, or returns None.
    * `refused(group, address)` is told of a broker that says that it is not the master.
    * `is_off_route` says whether the routes now lead to the destination through another proxy.
    * `served` is called when a broker has first served the client.
    """

    def __init__(
        self,
        host: Host,
        config: BrokerConfig,
        rooms: Rooms,
        destination: Destination,
        client: trio.abc.Stream,
        peer: Address,
        reach: Callable[[], Awaitable[trio.abc.Stream | None]],
        refused: Callable[[str, str], None],
        is_off_route: Callable[[], bool],
        served: Callable[[], None],
    ) -> None:
        self._served = served
        self._is_off_route = is_off_route
        self._refused = refused
        self._broker_address = ""
        self._host = host
        self._config = config
        self._rooms = rooms
        self._destination = destination
        self._reach = reach
        self._session = RelaySession(lambda: destination.expects_master, config.client_send_timeout_s)
        self._session.is_stranger = True
        self._peer = peer
        self._client = channel_of(host, client)
        self._broker: Channel | None = None
        self._broker_stream: trio.abc.Stream | None = None
        self._requests = Intake(rooms.requests, FrameCutter(config.frame_bytes_max, HEADER_BYTES_MAX), self._resume_client)
        self._answers = Intake(rooms.answers, FrameCutter(ANSWER_BYTES_MAX), self._resume_broker)
        self._following = trio.CancelScope()
        """Cancel this to end the link. The client then gets errors for its open requests."""
        self._connected = trio.CancelScope()
        """Cancel this to drop the broker's connection at once."""
        self._trusted = trio.CancelScope()
        """Cancel this to leave the broker after it has had `LAST_ANSWERS_S` for its last answers."""
        self._has_work = Signal()
        self._changed = Broadcast()
        self._is_over = trio.Event()
        """Starts `_wind_down`: the client has closed its connection or sent an invalid frame, or the proxy stops."""
        self._now = trio.lowlevel.current_clock().current_time
        # The times of the last read from the client, and of the last write to it.
        self._heard_at = self._wrote_at = self._now()
        self._heartbeat_bytes = self._unheard_brokers = self._moved_bytes = self._waiters = 0
        self._moved_at_last_look: int | None = None
        """The bytes that the client had sent and taken at the last `look`. None if the link did not wait for the client then."""
        self._problem = ""

    async def run(self, first: bytes) -> str:
        """Serve the link until it ends. Returns a problem for the log, or "".

        `first` was read from the client already. The caller resets the client's connection afterwards.
        """
        try:
            async with trio.open_nursery() as nursery:
                receiver = Receiver(self._wanted_of_client, self._from_client, self._flush)
                if first:
                    self._from_client(first)
                nursery.start_soon(self._hear_client, receiver)
                nursery.start_soon(self._work)
                nursery.start_soon(self._wind_down)
                cause = STOPPING
                with self._following:
                    cause = await self._follow()
                await self._dismiss_client(self._problem or cause)
                nursery.cancel_scope.cancel()
        finally:
            self._requests.close()
            self._answers.close()
            self._rooms.heartbeats.used -= self._heartbeat_bytes
        return self._problem

    async def _hear_client(self, receiver: Receiver) -> None:
        """Run the client's channel. When its connection breaks, go on as if the client had closed it in order.

        A consumer sends its one-way commits and closes. If it has not read all answers, its system resets the connection.
        `_wind_down` must still pass the commits on. Later answers are dropped, so that the broker's connection is read to its end.
        """
        await self._client.run(receiver)
        self._client = BrokenChannel()
        self._from_client(b"")
        self._flush()

    def drain(self) -> None:
        """End the link when its open requests are answered."""
        self._is_over.set()

    def look(self, now: float) -> None:
        """End the link if its client is idle or gone, or has stalled with memory that others wait for. Call this every few seconds.

        It also forgets old requests that the broker has left unanswered.
        """
        self._session.forget_unanswered(now)
        self._flush()
        moved = self._moved_bytes - self._client.unsent
        before = self._moved_at_last_look
        # The client does not take its answers, or does not finish a frame although the proxy reads.
        waits_for_client = self._client.unsent or (self._requests.cutter.pending and not self._client.is_paused)
        self._moved_at_last_look = moved if waits_for_client else None
        is_stalled = waits_for_client and before is not None and moved - before < READ_BYTES
        if is_stalled and (self._rooms.requests.is_tight or self._rooms.answers.is_tight):
            self._fail("the client has stalled within a frame, and other connections wait for memory (bufferBytesMax)")
        elif now > max(self._heard_at, self._wrote_at) + self._config.server_channel_max_idle_time_seconds or self._is_left(now):
            self._following.cancel()

    def _is_left(self, now: float) -> bool:
        """Whether the client has moved to another proxy: the routes name that one, and the client's heartbeat here is overdue.

        An official client does not close the link of a former route. That would keep a closed consumer in its group.
        """
        has_missed_heartbeat = self._session.memberships.size > 0 and now > self._heard_at + client_times.NEXT_HEARTBEAT_S
        return has_missed_heartbeat and not self._client.is_paused and self._is_off_route()

    def nudge(self, now: float) -> None:
        """Write `NUDGE` to the broker if the newest open request has waited for a while. Call this every `NUDGE_S`.

        The broker's machine may have rebooted. It then resets the connection, but only when something is written to it.
        """
        session = self._session
        broker = self._broker
        if broker is None or broker.unsent or session.client_has_left:
            return
        if NUDGE_S / 2 < now - session.last_open_came_at < self._config.client_send_timeout_s:
            broker.write(NUDGE)

    def _fail(self, problem: str) -> None:
        """End the link. `run` returns the first problem."""
        self._problem = self._problem or problem
        self._following.cancel()

    # --- bytes

    def _wanted_of_client(self) -> int:
        """How many bytes may be read from the client now. 0 pauses the reading.

        It pauses while the other side takes no more, or the link has too many requests. A begun frame whose memory is reserved is read to
        its end even then.
        """
        broker = self._broker
        # The proxy's own answers must not pile up for a client that does not read.
        is_held_up = self._client.unsent if broker is None else broker.unsent or (self._client.unsent and self._destination.is_shadow)
        if (is_held_up or self._session.size > LINK_BYTES_MAX) and not self._requests.is_reserved:
            return 0
        return self._requests.wanted()

    def _wanted_of_broker(self) -> int:
        return 0 if self._client.unsent else self._answers.wanted()

    def _resume_client(self) -> None:
        if not self._client.unsent:
            self._moved_at_last_look = None  # the proxy has paused the reading, so `look` must not take the client for stalled
        self._client.resume()

    def _resume_broker(self) -> None:
        if self._broker is not None:
            self._broker.resume()

    def _from_client(self, data: bytes) -> None:
        """Give one read from the client to the session. No bytes mean that the client sends no more."""
        if not data:
            self._session.client_has_left = True
            self._is_over.set()
            return
        cutter = self._requests.cutter
        self._heard_at = now = self._now()
        self._moved_bytes += len(data)
        try:
            self._session.from_client(cutter, data, now)
        except RemoteProtocolError as error:
            cutter.give_up(str(error))
        if cutter.failed is not None:
            self._problem = f"the client's frame is invalid: {cutter.failed}"
            self._is_over.set()
        self._flush()

    def _from_broker(self, data: bytes) -> None:
        """Give one read from the broker to the session. Leave a broker that has closed the connection, or that is not the master."""
        if not data:
            self._connected.cancel()
            return
        cutter = self._answers.cutter
        session = self._session
        was_stranger = session.is_stranger
        try:
            session.from_broker(cutter, data, expects_master=self._destination.expects_master)
        except RemoteProtocolError as error:
            cutter.give_up(str(error))
        if was_stranger and not session.is_stranger:
            self._served()
        if cutter.failed is not None:
            self._fail(f"the broker's frame is invalid: {cutter.failed}")
        if session.doubts_master:
            session.doubts_master = False
            self._refused(self._destination.group, self._broker_address)
        if session.was_refused:
            self._trusted.cancel()
        self._unheard_brokers = 0
        self._flush()

    def _flush(self) -> None:
        """Send what the session has written, count the memory, and wake the readers and tasks that can go on."""
        session = self._session
        client = self._client
        broker = self._broker
        if session.to_client:
            client.write(data := b"".join(session.to_client))
            session.to_client.clear()
            self._moved_bytes += len(data)
            self._wrote_at = self._now()
        if broker is not None:
            if session.to_broker:
                broker.write(b"".join(session.to_broker))
                session.to_broker.clear()
            if broker.is_paused and not client.unsent:
                broker.resume()
        self._requests.count(session.size + (0 if broker is None else broker.unsent))
        answers = self._answers
        if client.unsent or answers.counted or answers.cutter.pending:
            answers.count(client.unsent)
        if session.memberships.size != self._heartbeat_bytes:
            self._count_heartbeats()
        if client.is_paused and self._wanted_of_client():
            self._resume_client()
        if session.line or session.locks or session.held:
            self._has_work.set()
        if self._waiters:
            self._changed.notify_all()

    def _count_heartbeats(self) -> None:
        """Count the memory of the heartbeats that the session keeps for the next broker.

        If they do not fit, the session forgets them. The link then ends when it loses its broker.
        """
        room = self._rooms.heartbeats
        memberships = self._session.memberships
        room.used -= self._heartbeat_bytes
        if room.used + memberships.size > room.size:
            memberships.give_up()
            self._destination.warn(
                "heartbeats",
                "the proxy has no memory left to keep the client's heartbeats; the connection is closed at the next failover: raise "
                "bufferBytesMax",
            )
        self._heartbeat_bytes = memberships.size
        room.used += memberships.size

    async def _work(self) -> None:
        """Call the session's `step` whenever one is due. A step passes waiting requests on, or refuses those that are too old."""
        while True:
            broker_reads = self._broker is not None and not self._broker.unsent
            due = self._session.next_step_at(broker_reads=broker_reads)
            if due <= self._now():
                try:
                    self._session.step(self._now(), broker_reads=broker_reads)
                except RemoteProtocolError as error:
                    self._fail(f"the client's frame is invalid: {error}")
                self._flush()
            with trio.move_on_at(due):
                await self._has_work.wait()

    async def _until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait until `condition` holds, but at most `seconds`. It is checked after each `_flush`."""
        self._waiters += 1
        try:
            with trio.move_on_after(seconds):
                while not condition():
                    await self._changed.wait()
        finally:
            self._waiters -= 1

    # --- brokers

    async def _follow(self) -> str:
        """Connect to the destination's broker, and to the next one whenever a connection ends. Returns why no further broker comes."""
        session = self._session
        destination = self._destination
        while self._unheard_brokers < UNHEARD_BROKERS_MAX and (stream := await self._reach()) is not None:
            address = destination.address
            began = self._now()
            has_returned = address == self._broker_address
            self._broker_address = address
            self._unheard_brokers += 1
            try:
                await self._use(stream, has_returned=has_returned)
            finally:
                self._host.reset(stream)
                self._broker = self._broker_stream = None
                self._answers.cutter = FrameCutter(ANSWER_BYTES_MAX)
                session.disconnected()
            self._flush()
            if not session.client_has_left:
                destination.lost(address)
            # The session cannot move to another connection. Or the link is ending, and no request waits that a broker must still get.
            if not session.is_portable or (self._is_over.is_set() and not session.owes_writes):
                return BROKER_LOST
            # A client that has long been silent may be frozen. The greeting would make it a member of its consumer groups again.
            await self._until(lambda: self._now() < self._heard_at + SILENT_S or session.owes_writes, inf)
            # The connection was not closed at once, so the broker's silence does not count towards `UNHEARD_BROKERS_MAX`.
            if self._now() > began + DIAL_S:
                self._unheard_brokers = 0
            # The next dial would go to the same broker at once, so pause first. At a master, `reach` waits by itself.
            if destination.address == address and not destination.expects_master:
                with destination.until_changed():
                    await trio.sleep(DIAL_AGAIN_S)
        return UNREACHABLE

    async def _use(self, stream: trio.abc.Stream, *, has_returned: bool) -> None:
        """Relay over one connection to a broker, and return when the link must leave that broker.

        That is when the connection ends, the destination moves, the broker says that it is not the master, or the greeting takes too long.
        A broker that is still connected gets `LAST_ANSWERS_S` for its last answers.

        `has_returned` says that the last connection led to the same broker.
        """
        session = self._session
        async with trio.open_nursery() as nursery:
            self._broker = channel_of(self._host, stream)
            self._broker_stream = stream
            self._connected = nursery.cancel_scope
            nursery.start_soon(run_to_end, self._broker, Receiver(self._wanted_of_broker, self._from_broker, self._flush), self._connected)
            with self._destination.until_moved() as self._trusted:
                origin = self._origin(stream)
                session.connected(self._now(), is_shadow=self._destination.is_shadow, origin=origin, has_returned=has_returned)
                self._flush()
                await self._until(lambda: not session.is_greeting, GREETING_S)
                if not session.is_greeting:
                    await trio.sleep_forever()
            session.pause()
            await self._until(lambda: not session.awaits_answers, LAST_ANSWERS_S)
            nursery.cancel_scope.cancel()

    def _origin(self, broker: trio.abc.Stream) -> str:
        """The address from which the broker sees this connection come, encoded for the mark of a repeat (`wire.repeat`).

        With the PROXY protocol it is the client's address, and otherwise the proxy's. Returns "" if it is unknown.
        """
        try:
            return encode_host(self._peer if self._config.send_proxy_protocol else self._host.ends(broker)[0]).hex()
        except OSError:  # the connection has ended already
            return ""

    # --- the end

    def _is_settled(self) -> bool:
        """Whether no request waits, is unsent or lacks its answer. Long polls that the broker holds do not count."""
        return not (self._session.has_waiting or self._session.awaits_answers or (self._broker is not None and self._broker.unsent))

    async def _wind_down(self) -> None:
        """Wait for `_is_over`, give the remaining requests a limited time to finish, and then end the link."""
        await self._is_over.wait()
        if self._session.client_has_left:
            await self._until(self._is_settled, GIVEN_UP_S)
            await self._pass_end_on()
        else:
            await self._wait_for_lull()
            self._session.pause()
            await self._until(lambda: not self._session.awaits_answers, GIVEN_UP_S - LULL_S)
        self._following.cancel()

    async def _pass_end_on(self) -> None:
        """Send the broker the remaining requests and then the end of the stream. Wait up to `BROKER_CLOSES_S` for it to close.

        A reset would discard the last one-way requests, such as a consumer's commits.
        """
        with trio.move_on_after(BROKER_CLOSES_S), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self._until(lambda: self._broker is None or not (self._broker.unsent or self._session.has_waiting), BROKER_CLOSES_S)
            if self._broker_stream is not None:
                *_, lowest = layers_of(self._broker_stream)
                assert isinstance(lowest, trio.abc.HalfCloseableStream)
                # When the broker closes too, `_follow` returns, and `run` cancels this task.
                await lowest.send_eof()
                await trio.sleep_forever()

    async def _wait_for_lull(self) -> None:
        """Wait up to `LULL_S` for a moment in which the link is settled, and the client has had time to read its answers.

        A reset at such a moment makes no request fail. A busy client has no such moment.
        """
        with trio.move_on_after(LULL_S):
            while not (self._is_settled() and self._now() >= self._wrote_at + READ_S):
                await self._until(self._is_settled, LULL_S)
                await trio.sleep_until(self._wrote_at + READ_S)

    async def _dismiss_client(self, cause: str) -> None:
        """Answer the remaining requests with errors that name `cause`, and give the client a moment to read them.

        Go's client and old Java clients do not notice a closed connection, so they would wait for their timeouts.
        """
        self._session.end(cause)
        self._flush()
        await self._until(lambda: not (self._session.line or self._client.unsent), LAST_WORDS_S)
        await trio.sleep_until(self._wrote_at + READ_S)
