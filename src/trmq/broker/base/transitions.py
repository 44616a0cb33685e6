"""Requests to end the broker's present round. Handlers, roles and the library make them, and `broker.round` carries them out."""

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
    """A request for new values of brokerRole and brokerId. `done` is set when the broker serves in that role."""

    role: str
    broker_id: int
    done: trio.Event = attrs.field(factory=trio.Event)


class Transitions:
    """The requests to end the present round, and the state that lasts from one round to the next.

    Several requests may come during one round. The broker carries out all of them before the next round.
    """

    def __init__(self) -> None:
        self.leaving = Signal()
        """Set by each request: the present round must end."""
        self.began = Signal()
        """Set in each round when clients can connect."""
        self.count = self.serving = 0
        """The rounds so far, and the number of the one that serves clients now. That is 0 between two."""
        self.serves_since = inf
        """When clients could first connect in the latest round."""
        self.stopping = trio.Event()
        self.failure: DiskFailed | None = None
        """The first disk failure that has stopped the broker."""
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
        """For each connection, how many of its sends wait for another master's answer."""
        self.between = False
        """The broker is between two rounds: its ports stay open for the `senders`, but no role serves."""
        self.handed_over_at = -inf
        self.grace = trio.CancelScope()
        """The scope of all work on the open store. It gets a deadline when the store must be closed."""

    @property
    def closes_store(self) -> bool:
        return self.repairs or self.stopping.is_set()

    def restart_role(self) -> None:
        """End the present round. The store stays open for the next one."""
        self.leaving.set()

    def change_role(self, change: RoleChange) -> None:
        """End the round, and serve the next one in another role. Raises `NotNow` if the broker is stopping or changing its role already."""
        if self.change is not None or self.stopping.is_set():
            raise NotNow("the broker is stopping or is changing its role already: try again later")
        self.change = change
        self.leaving.set()

    def truncate(self, truncation: TruncationNeeded) -> None:
        """End the round, so that the log is truncated before the next one."""
        self.truncation = truncation
        self.leaving.set()
        if truncation.reopens_store:
            self.repair()

    def repair(self) -> None:
        """End the round, and have the store closed and opened again."""
        self.repairs = True
        self._close_store()

    def drop_log(self) -> None:
        """Like `repair`, but the store is opened without its log."""
        self.drops_log = True
        self.repair()

    def stop(self, failure: DiskFailed | None = None) -> None:
        """End the round and stop the broker. `failure` is the disk's error, if that is the reason."""
        self.failure = self.failure or failure
        self.stopping.set()
        self._close_store()

    def _close_store(self) -> None:
        self.grace.deadline = min(self.grace.deadline, trio.current_time() + STOP_GRACE_S)
        self.leaving.set()

    def store_closed(self) -> None:
        """Note that the store is closed, and reset the state that has asked for that."""
        self.repairs = False
        self.grace = trio.CancelScope()
        self.leaving.clear()
