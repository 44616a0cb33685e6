"""`MasterWatch`: the work that the leading controller does without a request.

It replaces a dead master, and tells the brokers about each new one.

It sleeps until a master's heartbeat expires, a connection closes or a broker returns. A master that dies between its election and the
commit is replaced at the next check (ref:ha#H25).
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress

import trio

from trmq.errors import TrmqError
from trmq.host import Host
from trmq.raft.node import Node, NotLeader
from trmq.remoting import Limits, RemotingClient
from trmq.runtime.signals import Signal
from trmq.wire.bodies import encode_body
from trmq.wire.codes import RequestCode
from trmq.wire.headers.controller import NotifyBrokerRoleChanged

from .decide import Rules, set_of
from .state import BrokerGroup, Event

log = logging.getLogger("trmq.controller")

NOTICE_SECONDS = 3.0
NOTICE_LIMITS = Limits(frame_bytes_max=4096, outbox_bytes_max=64 * 1024)
"""Small limits, because any peer may register an address, and no budget counts the connections to it."""
LATE_SECONDS = 0.25
"""A timer that is later than this shows that the process was paused. The heartbeats of that time are still unread."""


class MasterWatch:
    """Runs on each controller, and acts only while that one leads. Without `notify`, it sends no notices to the brokers."""

    def __init__(self, host: Host, nursery: trio.Nursery, node: Node, rules: Rules, *, notify: bool) -> None:
        self.wake = Signal()
        """Set this to have the groups checked before `due`."""
        self.elections_with_master = 0
        """How many of the elections that this controller has led gave a master."""
        self.elections_without_master = 0
        self._nursery = nursery
        self._node = node
        self._rules = rules
        self._client = RemotingClient(host, nursery, limits=NOTICE_LIMITS) if notify else None
        self._term: int | None = None
        """The term in which this controller leads. None while it does not lead."""
        self._could_propose = False
        self.due = math.inf
        """The time of the next check, unless `wake` is set before."""

    def now(self) -> float:
        """Return the time for a decision. If this process was paused, every broker first gets a new timeout."""
        now = trio.current_time()
        if now > self.due + LATE_SECONDS:
            self.due = math.inf
            self._rules.liveness.begin(now)
        return now

    def on_change(self) -> None:
        """React to what Raft has just done: a change of the leader, or newly applied entries."""
        raft = self._node.raft
        state = self._rules.state
        liveness = self._rules.liveness
        term = raft.election.term if raft.leading else None
        if term != self._term:
            self._term = term
            liveness.begin(trio.current_time())
        changes = state.take_changes()
        for name, before in changes.items():
            group = state.groups.get(name)
            liveness.keep(name, group)
            if group is not None and raft.leading:
                self._changed(before, group)
        can_propose = raft.settled and raft.election.transferring is None
        if can_propose and (changes or not self._could_propose):
            self.wake.set()
        self._could_propose = can_propose

    async def run(self) -> None:
        """Check all groups whenever a check is due or `wake` is set, until cancelled."""
        while True:
            self.due = math.inf
            with suppress(NotLeader):
                await self._node.settle()
                self.due = self._check(self.now())
            with trio.move_on_at(self.due):
                await self.wake.wait()
            # Notice a pause of the process now, before the loop resets `due`.
            self.now()

    def _check(self, now: float) -> float:
        """Propose the elections that are needed. Returns the time for the next check."""
        due = math.inf
        for group in self._rules.state.groups.values():
            elector = self._rules.elector(group, now)
            if (repaired := elector.repaired()) is not None:
                self._node.propose(Event(group.name, repaired).encode())
            else:
                due = min(due, elector.next_check())
        return due

    def _changed(self, before: BrokerGroup | None, group: BrokerGroup) -> None:
        """Log a committed change of a group. If it has a new master, notify its live brokers."""
        before = before or BrokerGroup(group.name, group.cluster)
        if group.master_epoch == before.master_epoch:
            if group.set_epoch != before.set_epoch:
                log.info("broker group %s has the SyncStateSet %s", group.name, list(group.in_sync))
            return
        if group.master is None:
            self.elections_without_master += 1
            log.warning("broker group %s has no master: start one of its brokers %s", group.name, list(group.in_sync or group.members))
        else:
            self.elections_with_master += 1
            level = logging.WARNING if before.master_epoch else logging.INFO
            log.log(
                level,
                "broker group %s has the master %d at %s in epoch %d",
                group.name,
                group.master,
                group.master_address,
                group.master_epoch,
            )
            now = self.now()
            if not before.master_epoch:
                self._rules.liveness.expect(group.name, now)
            for id, member in group.members.items():
                if self._client is not None and self._rules.liveness.alive(group, id, now):
                    self._nursery.start_soon(_notify, self._client, member.address, group)


async def _notify(client: RemotingClient, address: str, group: BrokerGroup) -> None:
    """Tell one broker about its group's new master. A lost notice does no harm, because each broker also asks the controller."""
    header = NotifyBrokerRoleChanged(group.master_address, group.master_epoch, group.set_epoch, group.master)
    with trio.move_on_after(NOTICE_SECONDS):
        try:
            await client.oneway(address, RequestCode.NOTIFY_BROKER_ROLE_CHANGED, header, encode_body(set_of(group)))
        except TrmqError as error:
            log.info("the broker at %s could not be told about its new master: %s", address, error)
