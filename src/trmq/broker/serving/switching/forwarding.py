"""`Forwarder`: a master that hands over passes sends on to its successor.

No answer makes Apache's producers ask for their route, and a send to a chosen queue has one try. So their sends wait here during the
hand-over, and go to the successor until the producers' next poll of the route. trmq's client is refused instead, and follows the route.
A forwarded send looks like one of that client, so no broker forwards it again.
A proxy may repeat the same send at the successor. Both have a mark (`wire.repeat`), so only the one that comes first is stored.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import NamedTuple

import trio

from trmq.broker.services.cluster.cluster_lookup import ASK_S, is_master
from trmq.broker.state.open_store import OpenStore
from trmq.common import client_times
from trmq.errors import ConnectionLost, RequestTimeout, TrmqError
from trmq.host import WouldBlock
from trmq.remoting import Connection, RemotingClient
from trmq.remoting.service import failure
from trmq.runtime.signals import Broadcast
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.hand_over import FORWARDED_FOR, FORWARDED_FROM, OWN_LANGUAGE, master_is_changing, not_master_answer
from trmq.wire.limits import SENDER
from trmq.wire.repeat import FORWARDED_MARK, REPEATED
from trmq.wire.retention import without_holder

FORWARDED = frozenset({RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE, RequestCode.END_TRANSACTION})
WAIT_S = client_times.master_wait_s()
"""How long a send waits for a master at least. The steps of a hand-over fit into this time, whatever `clientSendTimeoutMs` is."""
AGAIN_S = 0.02
"""The pause before each search for the successor."""
NO_MASTER = "service not available now: this broker has transferred leadership, and no master accepts sends yet; nothing was stored"
TASK_BYTES = 16 << 10
"""A waiting send counts with this size besides its own. That bounds their number too."""
BUFFER_SHARE = 8
"""The waiting sends may use bufferBytesMax divided by this."""


def forwards(opened: OpenStore) -> bool:
    """Whether the broker is handing over, or has done so within handOverDrainMs."""
    if opened.failover is not None and (rule := opened.failover.serving.rule) is not None:
        return rule.transferring or (rule.over and rule.began_transfer)
    return trio.current_time() < opened.broker.rounds.handed_over_at + opened.broker.config.hand_over_drain_ms / 1000


class Waiting(NamedTuple):
    """A send that is to be forwarded. `number` is its position in the order of arrival, and `size` what it counts against the limit."""

    number: int
    conn: Connection
    command: Command
    size: int
    deadline: float


class Forwarder:
    """Forwards sends in the order of their arrival. Its tasks run in `nursery`, which ends with the ports."""

    def __init__(self, opened: OpenStore, remoting: RemotingClient, nursery: trio.Nursery) -> None:
        self._broker = opened.broker
        self._opened = opened
        self._remoting = remoting
        self._nursery = nursery
        self._wait_s = client_times.master_wait_s(opened.broker.config.client_send_timeout_s)
        self._line: list[Waiting] = []  # a heap: a refused send gets its place back
        self._numbers = count()
        self._bytes = self._asked = 0
        self._running = False
        self._master: Connection | None = None
        """The connection to the successor, once its peer was seen to be the master. A slave would close it at its promotion, and leave the
        outcome of a send unknown."""
        self._master_epoch = 0
        self._answered = Broadcast()

    def takes(self, conn: Connection, command: Command) -> bool:
        """Whether this request of `FORWARDED` is for the successor. It must have passed the access control. Raises `WouldBlock`."""
        broker = self._broker
        if not (broker.rounds.between or forwards(self._opened)) or command.language == OWN_LANGUAGE:
            # Earlier sends of this connection are still being forwarded. This one must not overtake them.
            if conn in broker.rounds.forwarded:
                raise WouldBlock(partial(self._wait_while, lambda: conn in broker.rounds.forwarded))
            return False
        # The end of a transaction needs the right to its half message's topic, and the successor sees only this broker's user. So it is
        # not forwarded if policies apply to it.
        return command.code != RequestCode.END_TRANSACTION or not broker.guard.limits(command)

    def forward(self, conn: Connection, command: Command) -> None:
        """Put a send into the line for the successor. The answer is posted later. Raises `WouldBlock` while too many sends wait."""
        if self._is_full():
            raise WouldBlock(partial(self._wait_while, self._is_full))
        sender = self._broker.send_limits.limited_sender(command)  # the successor sees only this broker's user
        # The header's own names begin in lower case. Others are the client's signature, or would come before this broker's stamp.
        command.fields = {name: value for name, value in command.ext.items() if name[:1].islower() and name != SENDER}
        command.fields[FORWARDED_FOR] = command.language
        command.fields[FORWARDED_FROM] = conn.born_host.hex()
        if sender is not None:
            command.fields[SENDER] = sender
        size = command.keep() + TASK_BYTES
        self._bytes += size
        self._broker.rounds.forwarded[conn] = self._broker.rounds.forwarded.get(conn, 0) + 1
        self._line_up(Waiting(next(self._numbers), conn, command, size, trio.current_time() + self._wait_s))

    def _is_full(self) -> bool:
        return self._bytes > self._broker.config.buffer_bytes_max // BUFFER_SHARE

    async def _wait_while(self, condition: Callable[[], bool]) -> None:
        while condition():
            await self._answered.wait()

    def _line_up(self, send: Waiting) -> None:
        """Put a send into the line, and start `_run` unless it is running."""
        heapq.heappush(self._line, send)
        if not self._running:
            self._running = True
            self._nursery.start_soon(self._run)

    async def _run(self) -> None:
        """Forward the sends in order until the line is empty. Refuse those whose deadline has passed, or whose sender has gone."""
        failover = self._opened.failover
        assert failover is not None
        while self._line:
            # A sender that has closed its connection sends again on another. This send must not be stored after that one.
            is_abandoned = self._line[0].conn.closed and self._line[0].command.awaits_answer
            if is_abandoned or trio.current_time() >= self._line[0].deadline:
                send = heapq.heappop(self._line)
                self._answer(send, not_master_answer(send.command, ResponseCode.SERVICE_NOT_AVAILABLE, NO_MASTER))
                await trio.lowlevel.checkpoint()
            elif self._master is not None and not self._master.reason and self._master_epoch == failover.assignment.epoch:
                await self._nursery.start(self._ask, self._master, heapq.heappop(self._line))
            else:
                with trio.move_on_at(self._line[0].deadline):
                    await self._find_master()
        self._running = False

    async def _find_master(self) -> None:
        """Try once to reach the successor. Sets `_master` if the broker that the election names answers as the master."""
        opened = self._opened
        assert opened.failover is not None
        await self._wait_while(lambda: self._asked > 0)  # the sends under way may return to the line
        await trio.sleep(AGAIN_S)  # no notice says when the successor serves
        assignment = opened.failover.assignment
        paused = assignment.rule is not None and assignment.rule.transferring
        if not assignment.master or paused:
            return
        older = self._remoting.connected(assignment.master)
        asked_at = trio.current_time()
        if await is_master(self._remoting, self._broker.config, assignment.master):
            self._master = self._remoting.connected(assignment.master)
            self._master_epoch = assignment.epoch
        elif older is not None and trio.current_time() > asked_at + ASK_S / 2:
            self._remoting.abandon(assignment.master)  # the connection may lead to a dead machine whose name the successor has taken

    async def _ask(self, master: Connection, send: Waiting, *, task_status: trio.TaskStatus[None]) -> None:
        """Send one request to the successor, and pass its answer to the client.

        If the master is changing or cannot be reached, the send returns to the line, but only if it has certainly stored nothing.
        """
        config = self._broker.config
        command = send.command
        answer_s = WAIT_S + max(config.slave_timeout, config.sync_flush_timeout) / 1000
        mark = command.remark if (command.remark or "").startswith(REPEATED) else FORWARDED_MARK
        self._asked += 1
        task_status.started()
        frame: bytes | None
        try:
            answer = await master.request(command.code, dict(command.ext), command.body, timeout=answer_s, mark=mark)
            # The successor has answered this broker's user, who may see all names.
            remark = without_holder(answer.remark) if answer.remark and config.authorization_enabled else answer.remark
            frame = encode_response(command, answer.code, answer.ext, remark=remark, body=answer.body)
            again = lost = master_is_changing(answer.code, answer.remark, answer.ext)
        except (ConnectionLost, RequestTimeout) as error:
            frame = failure(command, error)
            again = error.definite
            lost = True
        except (TrmqError, ValueError) as error:  # a field cannot be encoded
            frame = failure(command, error)
            again = False
            lost = False
        self._asked -= 1
        if lost:
            self._master = None
        if again:
            self._line_up(send)
            self._answered.notify_all()
        else:
            self._answer(send, frame)

    def _answer(self, send: Waiting, frame: bytes | None) -> None:
        """Stop counting a send as waiting, and post its answer if it has one."""
        forwarded = self._broker.rounds.forwarded
        if left := forwarded.pop(send.conn, 1) - 1:
            forwarded[send.conn] = left
        self._bytes -= send.size
        self._answered.notify_all()
        if frame is not None and not send.command.is_oneway:
            send.conn.post(frame)
