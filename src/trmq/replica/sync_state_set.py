"""The SyncStateSet as its master keeps it: the brokers that the controller may elect. Each of them has every committed record.

The controller owns the set, and the master proposes changes. The master must wait for every broker that the controller *may* have in it:

    a slave joins     it nearly keeps up ─▶ sends wait for it ─▶ it has all committed records ─▶ the master proposes it
    a slave leaves    it lags or is disconnected ─▶ the master proposes the smaller set ─▶ the controller agrees ─▶ sends stop waiting
    no answer came    sends wait for the union of the old and the proposed set, until the set has a new epoch
    an election       trmq's controller keeps the set ─▶ sends wait for its members ─▶ a member that is dead or does not connect leaves

So a master that is cut off commits nothing, unless it is the only member. Apache stops waiting before the controller agrees (ref:ha#H17).

Source: ref:ha#4.5, #4.6; `AutoSwitchHAService`. Times are seconds of a clock that does not jump.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from trmq.config import BrokerConfig

from .commit import CommitRule
from .quorum import Quorum, TooFewCopies

NEAR_S = 0.25
"""A slave nearly keeps up if it reaches, within this time, an offset that was the log's end."""
NEEDED_LAGS = 4
"""How many times haMaxTimeSlaveNotCatchup a new master waits for a live member that it needs.

A live member usually gets that time once, to connect and catch up. It gets longer if too few members would remain: without that member no
send gets SEND_OK, and no broker can take over.
"""


class SyncStateSet(CommitRule):
    """The commit rule of controller mode. It also decides which changes of the set the master proposes.

    The driver calls `propose` at short intervals and after `wake`, and sends each proposal to the controller, one at a time. It passes the
    answers to `confirmed` and `refused`.

    Invariant: `members` includes this master. The quorum is taken from the members, the joining slaves and the unsettled ones.
    """

    def __init__(
        self, config: BrokerConfig, own_id: int, own_end: Callable[[], int], clock: Callable[[], float], wake: Callable[[], None]
    ) -> None:
        super().__init__(own_end)
        self.members = self._alone = frozenset({own_id})
        """The broker ids of the set that the controller has last confirmed."""
        self.epoch = -1
        """The epoch of the set, not of the master."""
        self.learners: Callable[[], Collection[int]] = tuple
        """Gives the slaves that copy the log, but must stay outside the set."""
        self.slow: Callable[[], Collection[int]] = tuple
        """The slaves whose disks would slow each send. They count as learners while enough other members keep up."""
        self.stuck = False
        """Sends wait for a lost slave that the controller may have added. Only a new election can settle that."""
        self._config = config
        self._clock = clock
        self._wake = wake
        self._copies = config.holders_needed or 2
        """inSyncReplicas as a number. `all` counts as 2."""
        self._lease_until = 0.0
        """The time of the last confirmed request plus the controller's heartbeat timeout. Until then, `is_cut_off` is False."""
        self._joining: set[int] = set()
        """Slaves outside the set that nearly keep up. Sends already wait for them."""
        self._unsettled: frozenset[int] = frozenset()
        """Slaves of proposals that the controller may have accepted, or may still accept."""
        self._before_proposal: frozenset[int] = frozenset()
        """`_unsettled` without the last proposal. A refusal restores it."""
        self._goals: dict[int, tuple[int, float]] = {}
        """slave -> the offset that it has to reach next, and when that was the log's end."""
        self._awaited: dict[int, int] = {}
        """Slave outside the set -> the reported offset that may let it join. Such a report wakes the driver."""
        self._expected: Collection[int] = ()
        """The members whose heartbeats the controller gets: see `expect`."""
        self._arrived: set[int] = set()
        """The slaves that have caught up with this master once."""
        self._serves_since = math.inf
        self._shrink_refused = False
        self._additions_refused = 0
        self._quorum = Quorum(1)

    @property
    def quorum(self) -> Quorum:
        return self._quorum

    # --- the controller's answers

    def confirmed(self, members: Collection[int], epoch: int, asked_at: float) -> None:
        """Take the set that the controller has named in its answer to a request from the time `asked_at`.

        Each answer extends the lease. Only a set with a newer `epoch` replaces the members, and it settles all earlier proposals.
        """
        self._lease_until = max(self._lease_until, asked_at + self._config.controller_heartbeat_timeout_ms / 1000)
        if epoch > self.epoch:
            self.members = frozenset(members) | self._alone
            self.epoch = epoch
            self._unsettled = frozenset()
            self._shrink_refused = False
            self.stuck = False
            self._additions_refused = 0
            self._joining -= self.members
            self._count()

    def expect(self, alive: Collection[int]) -> None:
        """Note the members whose heartbeats the controller gets. They are about to connect to a new master, which gives them time."""
        self._expected = alive

    def refused(self, proposal: frozenset[int]) -> None:
        """Note that the controller has certainly not accepted the last proposal."""
        self._unsettled = self._before_proposal
        self._shrink_refused = proposal < self.members
        if proposal > self.members:
            self._additions_refused += 1
        self._count()

    # --- proposals

    def propose(self) -> frozenset[int] | None:
        """The set to propose now, or None. From now on sends wait for its members."""
        acks = self.replicas.identified
        lagging = self.note_progress()
        ready = {slave for slave in self._joining if acks[slave] >= max(self.committed, self.start)}
        self._awaited |= dict.fromkeys(self._joining - ready, max(self.committed, self.start))
        proposal = self._proposal(lagging, ready)
        if proposal is not None:
            self._before_proposal = self._unsettled
            self._unsettled = self._unsettled | proposal
        self._count()
        return proposal

    def _proposal(self, lagging: set[int], ready: set[int]) -> frozenset[int] | None:
        """Choose the next change of the set, or None. Removals come before additions. `ready` slaves have all committed records."""
        # The controller refuses a set with a broker whose heartbeats it lacks. So after a refused removal, the master proposes only itself.
        if self.members & lagging:
            return self._alone if self._shrink_refused else self.members - lagging
        # A proposal got no answer, and one of its slaves lags. Any accepted change makes that proposal stale, so that sends can stop
        # waiting for the slave. A master that is the only member has nobody to remove.
        if self._unsettled & lagging:
            self.stuck = self.members == self._alone
            return None if self.stuck else self._alone
        # The controller has refused an addition, perhaps because it lacks one slave's heartbeats. So the slaves are proposed one by one.
        if ready and self._additions_refused:
            return self.members | {sorted(ready)[self._additions_refused % len(ready)]}
        return self.members | ready if ready else None

    def note_progress(self) -> set[int]:
        """Check each slave's progress. Returns the slaves that sends wait for, and that lag, are disconnected or have become learners.

        A slave that has reached its goal gets the log's present end as its next goal. A slave outside the set begins to join if it has
        reached its goal within `NEAR_S`, or has the whole log.
        """
        now = self._clock()
        end = self._own_end()
        acks = self.replicas.identified
        learners = self.learners()
        self._goals = {slave: self._goals.get(slave, (end, now)) for slave in acks}
        self._awaited = {}
        self._serves_since = min(self._serves_since, now)
        learners = {*learners, *self._spared(now)}
        for slave, (goal, since) in self._goals.items():
            outside = slave not in self.members and slave not in learners
            if acks[slave] >= goal:
                self._goals[slave] = end, now
                self._arrived.add(slave)
                if outside and (now - since <= NEAR_S or acks[slave] >= end):
                    self._joining.add(slave)
            if outside and slave not in self._joining:
                self._awaited[slave] = self._goals[slave][0]
        lagging = {slave for slave in self._waited_for() if slave in learners or self._lags(slave, now)}
        self._joining -= lagging
        self._count()
        return lagging

    def _spared(self, now: float) -> Collection[int]:
        """The slaves with slow disks if enough other members keep up, or else none. They are treated as learners."""
        if not (slow := self.slow()):
            return ()
        others = [slave for slave in self.members & self._arrived if slave not in slow and not self._lags(slave, now)]
        return slow if 1 + len(others) >= max(2, self._copies, self._config.min_in_sync_replicas) else ()

    def _lags(self, slave: int, now: float) -> bool:
        """Whether the slave is disconnected, or has not reached its goal within haMaxTimeSlaveNotCatchup.

        A member that has lost committed records lags at once. A live member that has not caught up with a new master gets time first.
        """
        ack = self.replicas.identified.get(slave)  # its reported offset: -1 before the first report, None without a connection
        goal, since = self._goals.get(slave, (0, now))
        # Only under allAckInSyncStateSet has each member reported every committed record.
        if ack is not None and 0 <= ack < self.committed and slave in self.members and self._config.all_ack_in_sync_state_set:
            return True  # it has lost the end of its log
        lag_s = self._config.ha_max_time_slave_not_catchup / 1000
        # This master is new, and the slave is alive but has not caught up with it yet. The slave gets time for that: see `NEEDED_LAGS`.
        if slave in self._expected and slave not in self._arrived:
            enough = 1 + len(self._arrived & self.members) >= max(2, self._copies)
            if now < self._serves_since + lag_s * (1 if enough else NEEDED_LAGS):
                return False
        return ack is None or (ack < goal and now - since > lag_s)

    def _waited_for(self) -> frozenset[int]:
        """The slaves that count for a commit: the members, those that the controller may have added, and those that are joining."""
        return (self.members | self._unsettled | self._joining) - self._alone

    def _count(self) -> None:
        """Compute the quorum again. It needs all slaves of `_waited_for` under allAckInSyncStateSet, or else at most `_copies` replicas."""
        slaves = self._waited_for()
        size = 1 + len(slaves)
        self._quorum = Quorum(size if self._config.all_ack_in_sync_state_set else min(size, self._copies), slaves)

    # --- sends

    def _advance(self) -> None:
        """Move `committed` and `copied` as far as the quorum holds the log. Wake the driver if a slave may be ready to join."""
        end = min(self._own_end(), self.replicas.held(self._quorum))
        if end > self.committed:
            self.committed = end
        # A slave that is only joining cannot be elected. So its copy does not count for inSyncReplicas.
        if end > self.copied and len(self.members) >= self._copies:
            self.copied = end
        if self._awaited and any(self.replicas.identified.get(slave, -1) >= goal for slave, goal in self._awaited.items()):
            self._awaited = {}
            self._wake()

    @property
    def is_cut_off(self) -> bool:
        """Whether another broker may be the master by now: the lease has ended, and a member lags or is disconnected."""
        now = self._clock()
        return now > self._lease_until and any(self._lags(slave, now) for slave in self.members - self._alone)

    def _refusal(self) -> str | None:
        """Why a send must be refused now, or None. `TooFewCopies` is a string too: it only selects another response code."""
        least = self._config.min_in_sync_replicas
        if len(self.members) < least:
            return TooFewCopies(f"the SyncStateSet has {len(self.members)} brokers, fewer than minInSyncReplicas={least}")
        if self.is_cut_off:
            return "this master reaches neither the controller nor its whole SyncStateSet, so another broker may be the master by now"
        return None
