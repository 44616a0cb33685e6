"""The Trio side of a slave under an elected master: `Slave` with a handshake before the first report.

Source: ref:ha#4.2; `AutoSwitchHAClient`.
"""

from __future__ import annotations

from functools import partial

import attrs
import trio

from .epoch_session import EpochSession
from .epoch_transfer import decode_welcome, encode_hello
from .epochs import EpochList
from .slave import CONNECT_S, READ_BYTES, Slave
from .slave_session import CannotFollow, MasterAddress, SlaveSession
from .standing.assignment import Failover
from .transfer import Handshake

PROMOTION_S = 0.5
"""For this long after an election, the slave tries to connect often.

A new master needs a moment to open its ports, and its sends wait for this slave.
"""
PROMOTION_PAUSE_S = 0.02
"""The pause between two attempts in that time."""


@attrs.define(slots=False, eq=False)
class EpochSlave(Slave):
    """A `Slave` that compares epochs with its master before it copies, and dispatches only committed records."""

    _failover: Failover

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        self._follower.committed = 0
        self._unlogged = False
        """`problem` was set within `PROMOTION_S`, and has not been logged."""
        self._elected_at = self._clock()

    def change_master(self) -> None:
        """Leave the present master, and look for the next one at once."""
        self._elected_at = self._clock()
        self.reconnect()
        self.try_sooner()

    def _pause_s(self, attempt_s: float, *, log_grew: bool) -> float:
        if self._clock() < self._elected_at + PROMOTION_S:
            return PROMOTION_PAUSE_S
        return super()._pause_s(attempt_s, log_grew=log_grew)

    def _set_problem(self, problem: str) -> None:
        if self._clock() < self._elected_at + PROMOTION_S:
            # A failed attempt is usual just after an election, so the problem is logged only if it lasts.
            self.problem = problem
            self._unlogged = True
            return
        if self._unlogged:
            self.problem = ""
            self._unlogged = False
        super()._set_problem(problem)

    async def finish(self) -> None:
        """Like `Slave.finish`, but it first lifts the limit of dispatch, so that uncommitted records are dispatched too."""
        self._follower.committed = None
        await super().finish()

    async def _connect(self, master: MasterAddress) -> trio.abc.Stream:
        """Connect and shake hands, and pass the master's epochs to `Failover.adopt`."""
        stream = await super()._connect(master)
        try:
            await self._failover.adopt(master.epoch, *await self._shake_hands(stream, master))
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        return stream

    async def _shake_hands(self, stream: trio.abc.Stream, master: MasterAddress) -> tuple[EpochList, int]:
        """Send the handshake, and return the master's epochs and the end of its log. Raises `CannotFollow` if no answer comes."""
        config = self._config
        received = b""
        with trio.move_on_after(CONNECT_S) as self._link:
            await stream.send_all(encode_hello(Handshake(config.broker_id, config.async_learner, config.sync_from_last_file), master.token))
            while data := await stream.receive_some(READ_BYTES):
                received += data
                if (welcome := decode_welcome(received)) is not None:
                    return welcome
        raise CannotFollow(f"the master at {master.name} did not answer the handshake: the master's log output says why")

    def _new_session(self, master: MasterAddress) -> SlaveSession:
        if not self._failover.is_current(master.epoch):
            raise CannotFollow(f"the master at {master.name} was replaced")
        log = self._service.store.log
        end = self._follower.end
        return EpochSession(self._config, log, master, end, self._clock, partial(self._failover.is_current, master.epoch))

    def _dispatch(self, session: SlaveSession, read_size: int) -> None:
        assert isinstance(session, EpochSession)
        self._follower.committed = session.committed
        self._failover.heard(session.master_committed)
        self._dispatcher.after_read(read_size)
