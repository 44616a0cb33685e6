"""Reports a full disk to the operator, in the log and in the runtime info."""

from __future__ import annotations

import logging

import trio

from trmq.errors import TooManyFiles
from trmq.log import Store
from trmq.runtime.signals import Signal

logger = logging.getLogger("trmq.broker")

AGAIN_S = 60.0
"""The interval between warnings while the disk stays full."""


class DiskFullReporter:
    """Call `refused` for each refused request, and clear `last` after a commit."""

    def __init__(self) -> None:
        self.last = ""
        """The last error text, or "" if a commit has succeeded since."""
        self.refusal = Signal()
        """Set when the disk has refused a request."""
        self._told_at = -AGAIN_S

    def problem(self, store: Store) -> str:
        """Why the requests to this store are refused; empty if they are not."""
        return store.refuse_writes or self.last

    def refused(self, error: Exception) -> None:
        """Note why a request was refused, and warn at most every `AGAIN_S`. A lack of descriptors does not set `refusal`."""
        self.last = str(error)
        if not isinstance(error, TooManyFiles):
            self.refusal.set()
        if trio.current_time() - self._told_at >= AGAIN_S:
            self._told_at = trio.current_time()
            logger.warning("requests are refused: %s", error)
