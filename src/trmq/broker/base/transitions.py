"""Requests to end the broker's present round. Handlers, roles and the library make them; `round` carries them out."""

from __future__ import annotations

from math import inf

import attrs
import trio

from trmq.errors import DiskFailed, NotNow
from trmq.remoting import Connection
from trmq.replica.slave_session import TruncationNeeded
from trmq.runtime.signals import Signal

STOP_GRACE_S = 10.0
"""The time limit for an orderly stop. After it, the broker leaves the store as after a crash."""


@attrs.frozen
class RoleChange:
    """The new values of brokerRole and brokerId. `done` is set when the broker serves in that role."""

    role: str
    broker_id: int
    done: trio.Event = attrs.field(factory=trio.Event)


class Transitions:
    """Several requests may come during one round. The broker carries out all of them before the next."""

    def __init__(self) -> None:
        self.leaving = Signal()
        self.began = Signal()
        """Set in each round when clients can connect."""
        self.count = self.serving = 0
        """The rounds so far, and the number of the one that serves clients now. That is 0 between two."""
        self.serves_since = inf
        """When clients could first connect in the latest round."""
        self.stopping = trio.Event()
        self.failure: DiskFailed | None = None
        self.change: RoleChange | None = None
        self.truncation: TruncationNeeded | None = None
        self.truncation_failure = 0.0, ""
        """When a failed truncation may be retried, and why it failed. Each attempt closes the connections of consumers."""
        self.repairs = False
        """The store is damaged. The broker closes it, and recovery repairs it."""
        self.drops_log = False
        """The store is opened again without its log."""
        self.senders: dict[Connection, None] = {}
        """The open connections that have sent a message. They outlive a hand-over."""
        self.forwarded: dict[Connection, int] = {}
        """How many sends of each wait for another master's answer."""
        self.between = False
        """The ports are open for them, but no role serves."""
        self.handed_over_at = -inf
        self.grace = trio.CancelScope()
        """The scope of all work on the open store. It gets a deadline when the store must be closed."""

    @property
    def closes_store(self) -> bool:
        return self.repairs or self.stopping.is_set()

    def restart_role(self) -> None:
        self.leaving.set()

    def change_role(self, change: RoleChange) -> None:
        """Raises `NotNow` if the broker is stopping or changing its role already."""
        if self.change is not None or self.stopping.is_set():
            raise NotNow("the broker is stopping or is changing its role already: try again later")
        self.change = change
        self.leaving.set()

    def truncate(self, truncation: TruncationNeeded) -> None:
        self.truncation = truncation
        self.leaving.set()
        if truncation.reopens_store:
            self.repair()

    def repair(self) -> None:
        self.repairs = True
        self._close_store()

    def drop_log(self) -> None:
        self.drops_log = True
        self.repair()

    def stop(self, failure: DiskFailed | None = None) -> None:
        self.failure = self.failure or failure
        self.stopping.set()
        self._close_store()

    def _close_store(self) -> None:
        self.grace.deadline = min(self.grace.deadline, trio.current_time() + STOP_GRACE_S)
        self.leaving.set()

    def store_closed(self) -> None:
        self.repairs = False
        self.grace = trio.CancelScope()
        self.leaving.clear()
