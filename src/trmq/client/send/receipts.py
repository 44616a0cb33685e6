"""`Receipt`: a failure of an enqueued message counts as seen only when the application gets it.

A Trio task gets an error in the step that raises it. A caller of `trmq.aio` or `trmq.sync` gets it later, and may be interrupted first. So
a task that works for such a caller leaves the receipt to it.
"""

from __future__ import annotations

from typing import Any

import attrs
import trio


@attrs.frozen
class Receipt:
    """An error on its way to the application. Signing marks the failed sends that it reports as seen."""

    error: Exception
    unseen: dict[Any, Exception]
    """The outbox's own table of all failed sends that the application has not seen yet."""
    failures: dict[Any, Exception]
    """The entries of `unseen` that `error` reports."""

    def sign(self) -> None:
        """Mark the failed sends as seen. Call this just before `error` is raised to the application. Any thread may do so."""
        try:
            for key in self.failures:
                self.unseen.pop(key, None)
        except BaseException:  # a signal handler may raise anything
            self.unseen.update(self.failures)
            raise


RELAYS: dict[trio.lowlevel.Task, Receipt | None] = {}
"""The tasks that work for callers outside Trio, each with the receipt for its last error."""


def about_to_raise(receipt: Receipt) -> None:
    if trio.lowlevel.in_trio_task() and (task := trio.lowlevel.current_task()) in RELAYS:
        RELAYS[task] = receipt
    else:
        receipt.sign()
