"""`FitnessCheck`: a broker measures its disk, its file descriptors and its links to the name servers.

`rule` turns the measures into ailments. Under elections, `failover.succession` compares them to move the master's role to a fitter
broker. Operators see the ailments in the runtime info.

While nothing seems wrong, the check has no task and makes no call. Otherwise it *probes*: it tries the disk and pings the name servers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import NamedTuple

import attrs
import msgspec
import trio
from msgspec.structs import replace

from trmq.broker.base.latest import Latest
from trmq.broker.base.reading_rule import unreadable_file
from trmq.broker.base.transitions import Transitions
from trmq.broker.services.cluster.registration import Link, Registration
from trmq.broker.tables.metadata import Metadata
from trmq.common.damage_report import DamageReport
from trmq.common.disk_meter import Work
from trmq.errors import TrmqError
from trmq.host import Host
from trmq.log import Store
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode
from trmq.wire.roster import ROSTER

from .lateness import LIMITS_S, covered_s, disk_measures
from .rule import SLOW, WINDOW_S, Ailment, Backoff, Measures, ailments, reasons

PROBING_S = 3.0
"""After a call of `probe`, a slow disk is probed again and again for this long."""
TICK_S = 0.1
"""During a probe, the delay of the event loop is measured at this interval."""
LATE_MIN_S = min(LIMITS_S.values())
"""No call to the disk is late if it takes less than this."""

REPAIR_S = 2.0
"""A damaged master keeps its role for this long. Most repairs take less time than a hand-over."""

QUICK_S = 1.0
"""A name server is *proven* if it answers within this time."""
SILENT_S = 3.0
"""A name server is *missing* after this silence. One between the two limits is neither, so a slow one does not move the role."""

REFUSED_S = 40.0
"""A name server that answers pings is missing if it takes no registration for this long. That covers a timeout and the next attempt."""


class Probing(NamedTuple):
    """What the probes use of one round."""

    nursery: trio.Nursery
    remoting: RemotingClient


@attrs.define
class Pings:
    """The results of the pings of one name server. Times are of Trio's clock, and -inf means never."""

    asked_at: float = inf
    """When the running ping began. Infinity if none is running."""
    answered_at: float = -inf
    slow_at: float = -inf
    """When the last answer came that took longer than `QUICK_S`."""
    failed_at: float = -inf
    failures: int = 0
    """The failed pings since the last answer. One alone proves nothing, because it may have waited behind a large registration."""


class FitnessCheck:
    """Measures this broker, and remembers its recent moves of the role. It lives as long as the store is open."""

    def __init__(
        self, host: Host, store: Store, metadata: Metadata, registration: Registration, rounds: Transitions, damage: DamageReport
    ) -> None:
        self._damage = damage
        self._host = host
        self._store = store
        self._metadata = metadata
        self._registration = registration
        self._rounds = rounds
        self._round = Latest[Probing]()
        self.lacks_room: Callable[[], bool] = lambda: store.refuse_writes is not None
        """Whether the disk is too full. Under elections, `DiskRoom` replaces this function."""
        self.unfit_slaves: Callable[[], dict[str, str]] = dict
        """What an elected master knows of its slaves' ailments, by address. An operator may be unable to ask the slaves themselves."""
        self.gave_way_for = frozenset[Ailment]()
        """The ailments for which this broker has given up the role, until it has recovered."""
        self.invited_until = -inf
        """Until this time the slave accepts the role whatever its ailments, because the master has found it better than itself.

        Only a full or unreadable disk, or damage, still keeps it from the role.
        """
        self._unreadable = unreadable_file(self._store.disk)
        """The file that has stopped this broker, if this start could not read it either."""
        self._backoff = self._invitations = Backoff(), 0.0
        """Each is a `Backoff` with the time at which it was noted. The properties add the age since then."""
        self._pings: dict[Link, Pings] = {}
        self._probed_at = self._probes_until = -inf
        self._probe_s = 0.0
        """The duration of the last probe of the disk."""
        self._loop_delays = deque[tuple[float, float]](maxlen=round(WINDOW_S / TICK_S))
        """When each measurement of the event loop ended, and by how many seconds it was late."""
        self._tasks: set[object] = set()
        """The keys of the running probes."""

    # --- measures

    def measure(self) -> Measures:
        """The present measures. It only reads what is known, and starts no probe."""
        now = trio.current_time()
        links = self._registration.links
        return replace(
            disk_measures(self._host.disk_meter, self._loop_delay_s(now), sync_flush=self._store.config.sync_flush),
            name_servers=len(links),
            name_servers_missing=sum(self._is_missing(link, now) for link in links),
            name_servers_proven=sum(self._is_proven(link, now) for link in links),
            lacks_descriptors=self._host.descriptors.are_short(),
            is_probed=now < self._probed_at + WINDOW_S,
            has_unsaved_tables=self._metadata.full,
            lacks_room=self.lacks_room(),
            is_unreadable=self._is_unreadable(),
            is_damaged=bool(self._damage.findings),
        )

    def is_in_doubt(self) -> bool:
        """Whether the name servers, the descriptors or the disk's speed deserve a closer look. Cheap while they do not."""
        now = trio.current_time()
        return any(self._is_missing(link, now) for link in self._registration.links) or self.doubts_machine()

    def doubts_machine(self) -> bool:
        """Whether file descriptors are short, or the disk has been late within the window."""
        if self._host.descriptors.are_short():
            return True
        meter = self._host.disk_meter
        return meter.has_slow_call(meter.clock() - WINDOW_S, LATE_MIN_S) and self.measure().late_s > 0

    def _is_missing(self, link: Link, now: float) -> bool:
        """Whether this name server does not answer the broker, or does not accept its registration."""
        pings = self._pings.get(link) or Pings()
        # Several pings in a row have failed, the last one recently and after the last accepted registration.
        if pings.failures > 1 and pings.failed_at > max(link.accepted_at, now - WINDOW_S):
            return True
        # It answers pings, so it runs. A registration that is slow or refused gets more time.
        if pings.answered_at > max(link.waits_since, pings.failed_at, now - REFUSED_S):
            return now >= max(link.waits_since, pings.failed_at) + REFUSED_S
        return now >= link.waits_since + SILENT_S

    def _is_proven(self, link: Link, now: float) -> bool:
        """Whether this name server lists the broker, and has answered each ping of the window quickly. There must have been one.

        The last ping alone is not enough. When a name server returns, a slave may reach it before the master does.
        """
        pings = self._pings.get(link) or Pings()
        is_waiting = now > min(pings.asked_at, link.waits_since) + QUICK_S
        return link.registered and not is_waiting and max(pings.slow_at, pings.failed_at) < now - WINDOW_S < pings.answered_at

    def _loop_delay_s(self, now: float) -> float:
        """The second longest delay of the event loop within the window. The longest is ignored, because one stall is no overload."""
        return sorted([0.0, 0.0, *(delay_s for at, delay_s in self._loop_delays if at > now - WINDOW_S)])[-2]

    def _is_unreadable(self) -> bool:
        """Whether the file that could not be read is still there. Removing the file ends the ailment."""
        if self._unreadable is not None and not self._store.disk.exists(self._unreadable):
            self._unreadable = None
        return self._unreadable is not None

    # --- for the electors

    @property
    def backoff(self) -> Backoff:
        """The pause after the group's last moves of the role, which keeps the role from moving back and forth."""
        backoff, noted_at = self._backoff
        return backoff.aged(trio.current_time() - noted_at)

    @backoff.setter
    def backoff(self, backoff: Backoff) -> None:
        self._backoff = backoff, trio.current_time()

    @property
    def invitations(self) -> Backoff:
        """The pause since a master last chose this broker as its successor.

        It grows if the broker fails to take the role, or to keep it. A restart forgets it, so a machine that returns twice gets its masters
        back as quickly as the first time.
        """
        backoff, noted_at = self._invitations
        return backoff.aged(trio.current_time() - noted_at)

    def count_invitation(self) -> None:
        """Note that a master has chosen this broker as its successor. That begins the pause of `invitations`, or doubles it."""
        self._invitations = self.invitations.after_move(frozenset()), trio.current_time()

    def avoids_role(self, *, is_master: bool, is_preferred: bool) -> bool:
        """Whether this broker is too unfit to be the master (`Condition.UNFIT`).

        A `CERTAIN` ailment always counts. With any other ailment, a master first compares itself with its slaves. And a slave still accepts
        a transfer, because all brokers may have that ailment, and their master may be stopping. But the preferred voter (preferredLeaderId)
        must be fit, because it would depose a sound master. Any slave that lacks descriptors is unfit too, unless a master has invited it.
        """
        if self._is_unreadable() or self.lacks_room():
            return True
        if self._damage.findings and (not is_master or self._damage.age_s() >= REPAIR_S):
            return True
        if is_master or trio.current_time() < self.invited_until:
            self.gave_way_for = frozenset()
            return False
        # This broker has given up the role for an ailment. It avoids the role until it has recovered, and the preferred voter also until
        # the pause is over.
        if self.gave_way_for:
            if self.reasons() or self.gave_way_for & ailments(self.measure()) or (is_preferred and self.backoff.left_s > 0):
                return True
            self.gave_way_for = frozenset()
        if not is_preferred:
            return self._host.descriptors.are_short()
        links = self._registration.links
        is_unlisted = bool(links) and not any(link.registered for link in links)  # just after a start, that is no ailment yet
        return is_unlisted or (self.is_in_doubt() and bool(self.reasons()))

    def may_be_slower_than(self, seconds: float) -> bool:
        """Whether the disk has had a slow call, and no recent probe has taken less than `seconds`. It starts such probes.

        A disk without an ailment can be too slow to win a vote, because saving one takes several syncs.
        """
        now = trio.current_time()
        meter = self._host.disk_meter
        if not meter.has_slow_call(meter.clock() - WINDOW_S, LATE_MIN_S):
            return False
        if now >= self._probed_at + WINDOW_S - PROBING_S:
            self._start("disk", self._probe_disk_once)
        return now >= self._probed_at + WINDOW_S or self._probe_s >= seconds

    # --- for the operator

    def reasons(self) -> dict[Ailment, str]:
        """A sentence for the operator about each ailment.

        It starts a probe if the disk is slow, so that an idle broker notices when that ends.
        """
        measures = self.measure()
        if trio.current_time() >= self._probes_until and not ailments(measures).isdisjoint(SLOW.values()):
            self.probe()
        return reasons(measures)

    def report(self) -> dict[str, str]:
        """The keys for GET_BROKER_RUNTIME_INFO, with the ailments of this broker and of its slaves.

        This broker's full disk is left out, because other keys report it.
        """
        own = "; ".join(text for ailment, text in self.reasons().items() if ailment is not Ailment.NO_ROOM)
        table = {"trmqUnfit": own} if own else {}
        if slaves := self.unfit_slaves():
            table["trmqUnfitSlaves"] = msgspec.json.encode(slaves).decode()
        return table

    # --- probes

    def begin_round(self, nursery: trio.Nursery, remoting: RemotingClient) -> None:
        """Run the next probes in this round's `nursery`."""
        self._round.value = Probing(nursery, remoting)

    def probe(self) -> None:
        """Try the disk and the name servers in the background. Later measures show the result."""
        self._probes_until = trio.current_time() + PROBING_S
        self._start("disk", self._probe_disk)
        self._start("loop", self._time_the_loop)
        self._pings = {link: self._pings.get(link) or Pings() for link in self._registration.links}
        for link, pings in self._pings.items():
            self._start(link, partial(self._ping, link.address, pings))

    def reconnect(self) -> None:
        """Drop the connections to the missing name servers, and register there again.

        A name server that has lost power and returned is silent on its old connection.
        """
        now = trio.current_time()
        for link in self._registration.links:
            if self._is_missing(link, now):
                self._round.require().remoting.abandon(link.address)
                link.lost()
        self._registration.relisted.set()  # its name may have a new address

    def _start(self, key: object, work: Callable[[], Awaitable[None]]) -> None:
        """Run a probe in a task of the round. It does nothing between two rounds, or while the probe with this `key` is running."""

        async def run() -> None:
            try:
                await work()
            finally:
                self._tasks.remove(key)

        if self._rounds.serving and key not in self._tasks:
            self._tasks.add(key)
            self._round.require().nursery.start_soon(run)

    async def _probe_disk(self) -> None:
        """Probe the disk. Repeat that as long as it is slow, until the time for probes is over."""
        while trio.current_time() < self._probes_until:
            await self._probe_disk_once()
            if self._probe_s < LATE_MIN_S:
                return

    async def _probe_disk_once(self) -> None:
        began = trio.current_time()
        has_succeeded = await self._host.probe_disk(self._store.config.commit_log_path)
        self._probed_at = trio.current_time() if has_succeeded else -inf
        self._probe_s = trio.current_time() - began

    async def _time_the_loop(self) -> None:
        """Measure how late the event loop wakes this task. An overloaded loop makes a sound disk seem slow.

        The time for which a call to the disk blocks the loop is subtracted, because that delay is the disk's fault.
        """
        meter = self._host.disk_meter
        while trio.current_time() < self._probes_until:
            due = meter.clock() + TICK_S
            await trio.sleep(TICK_S)
            now = meter.clock()
            blocking = [call for work in Work for call in meter.noted(work) if call.blocks_loop and call.ended > due]
            self._loop_delays.append((trio.current_time(), now - due - covered_s(blocking, due, now)))

    async def _ping(self, address: str, pings: Pings) -> None:
        """Send a cheap request to a name server, and note the result in `pings`. Any answer counts, also an error code."""
        pings.asked_at = trio.current_time()
        try:
            await self._round.require().remoting.request(
                address, RequestCode.GET_KV_CONFIG, {"namespace": ROSTER, "key": "?"}, timeout=SILENT_S
            )
            pings.answered_at = trio.current_time()
            pings.failures = 0
            if pings.answered_at > pings.asked_at + QUICK_S:
                pings.slow_at = pings.answered_at
        except (TrmqError, OSError):
            pings.failed_at = trio.current_time()
            pings.failures += 1
        finally:
            pings.asked_at = inf
