"""Reports a full disk to the operator, in the log and in the runtime info."""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from trmq.errors import TooManyFiles
from trmq.log import Store
from trmq.runtime.signals import Signal
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.hand_over import not_master_answer

logger = logging.getLogger("trmq.broker")

AGAIN_S = 60.0
"""The interval between warnings while the disk stays full."""
SHOWN_S = 15.0
"""A refusal counts as a problem for this long. A slave or an idle master makes no commit that would end it.

That is longer than a round of retention, which measures the disk, and reports one that is still full.
"""
SENDS = frozenset({RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE, RequestCode.END_TRANSACTION})
"""The requests that wait for the next master, as in any hand-over."""


class DiskFullReporter:
    """Call `refused` for each refused request, and clear `last` after a commit."""

    def __init__(self) -> None:
        self.last = ""
        """The last error text, or "" if a commit has succeeded since."""
        self.refusal = Signal()
        """Set when the disk has refused a request."""
        self.gives_way: Callable[[str], bool] = lambda cause: False
        """Begins to hand the master's role over, and says whether a successor is likely. Under elections, `DiskRoom` replaces it."""
        self._told_at = -AGAIN_S
        self._refused_at = 0.0

    def for_successor(self, command: Command, error: Exception) -> bytes | None:
        """The answer that makes a refused send wait for the next master. None if the request must fail instead."""
        is_send = command.code in SENDS or command.is_response  # a run of sends keeps only its answers (`RunAnswer.singly`)
        if not is_send or isinstance(error, TooManyFiles) or not self.gives_way(str(error)):
            return None
        return not_master_answer(command, ResponseCode.SERVICE_NOT_AVAILABLE, f"service not available now, nothing was stored: {error}")

    def problem(self, store: Store) -> str:
        """Why the requests to this store are refused; empty if they are not."""
        is_recent = bool(self.last) and trio.current_time() < self._refused_at + SHOWN_S
        return store.refuse_writes or (self.last if is_recent else "")

    def refused(self, error: Exception) -> None:
        """Note why a request was refused, and warn at most every `AGAIN_S`. A lack of descriptors does not set `refusal`."""
        self.last = str(error)
        self._refused_at = trio.current_time()
        if not isinstance(error, TooManyFiles):
            self.refusal.set()
        if trio.current_time() - self._told_at >= AGAIN_S:
            self._told_at = trio.current_time()
            logger.warning("requests are refused: %s", error)
