"""`Runs`: the requests of a port that take the kernel."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from trmq import kernel
from trmq.broker.base.settings import remoting_limits
from trmq.broker.state import BrokerState
from trmq.remoting import Connection, Deferred
from trmq.wire.frame import FrameRun

from .pull_runs import PULL_CODES, PullRuns
from .send_runs import END_TRANSACTION, SEND_CODES, SendRuns, rare_properties

RUN_CODES = SEND_CODES | PULL_CODES | {END_TRANSACTION}


class Runs:
    """One per port, and only with the kernel."""

    def __init__(self, broker: BrokerState, pulls: PullRuns | None) -> None:
        """Without `pulls`, the port leaves all pulls to its handler."""
        limits = remoting_limits(broker.config)
        sizes = limits.frame_bytes_max, limits.header_bytes_max
        self.cut = kernel.native.SendCutter(*sizes, *rare_properties(broker), cuts_pulls=pulls is not None).cut
        self._sends, self._pulls = SendRuns(broker), pulls

    def take(self, conn: Connection, run: FrameRun, permits: Callable[[int], bool] | None = None) -> bytes | Sequence[Deferred] | None:
        """See `Connection.take_run`. `permits` says whether the user may send the request with this number."""
        if self._pulls is not None and type(run.frames) is kernel.native.Pulls:
            return self._pulls.take(conn, run, permits)
        return self._sends.take(conn, run, permits)
