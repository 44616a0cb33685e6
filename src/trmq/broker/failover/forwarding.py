"""`Forwarder`: a master that hands over passes sends on to its successor.

No answer makes Apache's producers ask for their route, and a send to a chosen queue has one try. So their sends wait here during the
hand-over, and go to the successor until the producers' next poll of the route. trmq's client is refused instead, and follows the route.
A forwarded send looks like one of that client, so no broker forwards it again.
"""

from __future__ import annotations

import trio

from trmq.broker.state import BrokerState
from trmq.errors import ConnectionLost, RemoteProtocolError, RequestTimeout
from trmq.host import Held
from trmq.remoting import Connection
from trmq.remoting.service import failure
from trmq.signals import Broadcast
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.hand_over import OWN_LANGUAGE, master_is_changing
from trmq.wire.signature import ACCESS_KEY, SIGNATURE

FORWARDED = frozenset({RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE, RequestCode.END_TRANSACTION})
WAIT_S, AGAIN_S = 3.0, 0.02
"""How long a send waits for a master: Java's default timeout. A later try could overtake the producer's next message."""
TASK_BYTES = 16 << 10
"""A waiting send counts with this size besides its own. That bounds their number too."""
BUFFER_SHARE = 8
"""The waiting sends may have this fraction of bufferBytesMax."""


def forwards(broker: BrokerState) -> bool:
    """Whether the broker is handing over, or has done so within handOverDrainMs."""
    if broker.failover is not None and (rule := broker.failover.serving.rule) is not None:
        return rule.transferring or (rule.over and rule.began_transfer)
    return trio.current_time() < broker.rounds.handed_over_at + broker.config.hand_over_drain_ms / 1000


def working_master(broker: BrokerState) -> str | None:
    """The address of the group's master, if this broker knows that it takes sends."""
    assert broker.failover is not None
    if broker.rounds.between:
        return None
    if (rule := broker.failover.serving.rule) is not None:
        return None if rule.over or rule.transferring else broker.public_address
    slave = broker.replication.slave
    return None if slave is None or slave.master is None else slave.master.name


class Forwarder:
    """Its tasks run in `nursery`, which ends with the ports."""

    def __init__(self, broker: BrokerState, nursery: trio.Nursery) -> None:
        self._broker, self._nursery = broker, nursery
        self._bytes = 0
        self._room = Broadcast()
        self._line = trio.StrictFIFOLock()

    def takes(self, command: Command) -> bool:
        """Whether this request of `FORWARDED` is for the successor. It must have passed the access control."""
        broker = self._broker
        if not (broker.rounds.between or forwards(broker)) or command.language == OWN_LANGUAGE:
            return False
        return command.code != RequestCode.END_TRANSACTION or not broker.guard.limits(command)  # its topic is in the half message

    def forward(self, conn: Connection, command: Command) -> None:
        """The answer is posted later. Raises `Held` while too many sends wait."""
        if self._is_full():
            raise Held(self._until_room)
        fields = {name: value for name, value in command.ext.items() if name not in (ACCESS_KEY, SIGNATURE)}
        size = command.keep() + TASK_BYTES
        self._bytes += size
        self._nursery.start_soon(self._answer, conn, command, fields, size)

    def _is_full(self) -> bool:
        return self._bytes > self._broker.config.buffer_bytes_max // BUFFER_SHARE

    async def _until_room(self) -> None:
        while self._is_full():
            await self._room.wait()

    async def _answer(self, conn: Connection, command: Command, fields: dict[str, str], size: int) -> None:
        frame: bytes | None
        try:
            answer = await self._ask(command, fields)
            frame = encode_response(command, answer.code, answer.ext, remark=answer.remark, body=answer.body)
        except (ConnectionLost, RequestTimeout, RemoteProtocolError) as error:
            frame = failure(command, error)
        self._bytes -= size
        self._room.notify_all()
        if frame is not None and not command.is_oneway:
            conn.post(frame)

    async def _ask(self, command: Command, fields: dict[str, str]) -> Command:
        """Repeat the request only while it has certainly stored nothing."""
        config, deadline = self._broker.config, trio.current_time() + WAIT_S
        answer_s = WAIT_S + max(config.slave_timeout, config.sync_flush_timeout) / 1000
        while True:
            try:
                answer = await (await self._master(deadline)).request(command.code, fields, command.body, timeout=answer_s)
                if not master_is_changing(answer.code, answer.remark):
                    return answer
            except ConnectionLost as error:
                if not error.definite:
                    raise
            await trio.sleep(AGAIN_S)

    async def _master(self, deadline: float) -> Connection:
        """Only the first send in line looks for the master."""
        with trio.move_on_at(deadline):
            async with self._line:
                while (address := working_master(self._broker)) is None:  # noqa: ASYNC110  # it spans roles, which share no signal
                    await trio.sleep(AGAIN_S)
                return await self._broker.remoting.connection(address)
        remark = "service not available now: this broker has handed over, and no master takes sends yet; nothing was stored"
        raise RemoteProtocolError(remark, ResponseCode.SERVICE_NOT_AVAILABLE)
