"""`ClockKeeper`: compares this broker's `GroupClock` with the other clocks of its group, and writes a master's corrections into the log.

A slave takes its master's clock (`follow`). A master corrects the clock when most wall clocks of the group disagree with it (`run`).

After a reboot, only this machine's wall clock tells how long the outage was. That time is *in doubt* (`GroupClock.doubt`): waiting
messages do not count it until the keeper ends the doubt. A *skew* is how far another clock is ahead of the group's. A *single* broker is a
master that knows of no slave. docs/internals/clock.md has the rules.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf

import msgspec
import trio
from msgspec.structs import replace

from trmq.broker.base.master_work import beyond_the_disk_limit
from trmq.broker.features.feature import BrokerServices, Feature
from trmq.broker.services.cluster.cluster_lookup import cluster_info
from trmq.broker.services.cluster.replication import Replication
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, DiskFull
from trmq.log.base.clock import JUMP_MS, Corrections, Step, fitted, sum_after
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.message import TIMER_TOPIC
from trmq.remoting import RemotingClient
from trmq.runtime.signals import Signal

from .peers import Peer, Reading, Skew, after_outage, ask_peers, correction_ms, counts_pauses, peer_addresses

logger = logging.getLogger("trmq.broker")

QUEUE = 2
"""The queue of the timer topic whose last record has the `Corrections`. Apache's brokers and earlier releases only copy it."""
COMPARE_S = 30.0
"""The usual pause between two comparisons of the clocks."""
COMPARE_SOON_S = 2.0
"""The pause while the clock is in doubt, or while a master's wall clock disagrees with it."""
LOOK_ALONE_S = 5.0
"""Nothing announces the end of a machine's sleep or pause. So a single broker looks at its clocks this often."""
CORRECT_EVERY_S = 1.0
"""The least pause after a correction. A wall clock that stands still would cause them more often."""

LONG_OUTAGE_MS = 1_800_000
"""A single broker doubts an outage of at least this length, unless the system reports its clock as synchronised."""
DOUBT_ALONE_S = 120.0
"""How long a single broker's doubt lasts at most. A time server can set the machine's clock meanwhile."""


class ClockKeeper(Feature):
    """Keeps the group's clock on one broker, in either role.

    A master calls `on_change` when due times may have moved: after a correction, the end of a doubt, or a sleep of the machine.
    """

    client: RemotingClient
    """Set by `follow`."""

    def __init__(self, own_address: Callable[[], str], on_change: Callable[[], None], broker: BrokerServices) -> None:
        super().__init__(broker)
        self._store = broker.store
        self._file = broker.store_service.clock_file
        self._clock = self._file.clock
        self._own_address = own_address
        self._on_change = on_change
        self._replication: Replication | None = None
        self._lead = Signal()
        """Wakes `run`."""
        self._follow = Signal()
        """Wakes `follow`."""
        self._doubt_until = inf
        """The Trio time at which a master ends its doubt even without another clock."""
        self._is_unsaved = False
        """`_begin_doubt` has ended the doubt, and `run` has yet to save the clock file."""
        self._copies_from: int | None = None
        """Where the log ended when this broker became a slave."""
        self._logged = self._read_log()
        """The corrections that were last read from the log or written to it."""
        # The log has a correction that the clock file lacks.
        if self._logged.count > self._clock.corrections.count:
            self._file.resume(self._logged)
        self._clock.on_skew = self._lead.set

    def _read_log(self) -> Corrections:
        """The corrections in the last record of `QUEUE`, or empty ones if there is no readable record.

        That is no error, because the clock file and the other brokers still know the corrections.
        """
        with suppress(CorruptRecord, Damaged, msgspec.DecodeError, *UNUSABLE):
            index = self._store.queue(TIMER_TOPIC, QUEUE)
            unit = None if index is None else index.unit(index.max_offset - 1)
            if unit is not None and (record := self._store.stored(unit[0], unit[1])) is not None:
                return msgspec.json.decode(decode_record(record).body, type=Corrections)
        return Corrections()

    @property
    def _is_single(self) -> bool:
        """Whether this is a master that knows of no slave. One that has lost its slaves is not single: its clock may be the wrong one."""
        return not self.broker.is_slave and not self.broker.group_file.known.slaves

    @property
    def _is_vouched_for(self) -> bool:
        """Whether this broker is single, and the system reports its clock as synchronised. It has no other clock to ask."""
        return self._is_single and self.broker.store_service.host.clock_is_synchronised()

    def compare_soon(self) -> None:
        """Compare the clocks without the usual pause. Call this when a link between this broker and another has come up."""
        self._lead.set()
        self._follow.set()

    def reading(self) -> Reading:
        """This broker's clocks, as it reports them to another broker that asks."""
        clock = self._clock
        wall_ms = self.broker.store_service.host.wall_ms()
        group_ms = None if clock.doubt else clock.now_ms()
        return Reading(self.broker.config.broker_name, self._own_address(), wall_ms, group_ms, clock.corrections, clock.stops)

    async def _ask(self, addresses: list[str]) -> list[Peer]:
        return await ask_peers(self.client, addresses, self._clock, self.reading()) if addresses else []

    def report(self) -> dict[str, str]:
        return {"trmqClockSkewMs": str(self._clock.skew_ms())}

    # --- at the start, and as a slave

    async def follow(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Take the master's clock again and again, whenever this broker is a slave. Runs as long as the store is open.

        A master that starts in doubt first asks the other brokers of its group, before this task reports that it has started.
        """
        async with trio.open_nursery() as nursery:
            self.client = RemotingClient(self.broker.store_service.host, nursery, credentials=self.broker.config.inner_credentials)
            # This master will take sends before a slave connects. So it asks the name servers for the other brokers.
            if self._clock.doubt and not self.broker.is_slave and not self._is_single:
                self._settle(await self._ask(await self._registered()))
            task_status.started()
            while True:
                with trio.move_on_after(inf if not self.broker.is_slave else COMPARE_SOON_S if self._clock.doubt else COMPARE_S):
                    await self._follow.wait()
                replication = self._replication
                if replication is not None and replication.slave is not None and (master := replication.slave.master) is not None:
                    for peer in await self._ask(peer_addresses(replication)):
                        # If the role or the master has changed during the request, the answer is stale.
                        if self._replication is replication and replication.slave.master is master and self._take(peer):
                            await self._save()

    async def _registered(self) -> list[str]:
        """The addresses of the group's other brokers, from the first name server that knows the group."""
        config = self.broker.config
        for name_server in config.namesrv_addresses:
            info = await cluster_info(self.client, name_server)
            if info is not None and (group := info.broker_addr_table.get(config.broker_name)) is not None:
                return [address for address in group.broker_addrs.values() if address != self._own_address()]
        return []

    def _take(self, master: Peer) -> bool:
        """Adopt the master's time, corrections and stops, and end this slave's doubt. Returns whether anything has changed.

        Nothing is taken from a master whose own clock is in doubt.
        """
        clock = self._clock
        # Apache's broker and earlier releases report only a wall clock. The slave then takes that time.
        skew, corrections = (master.wall, clock.corrections) if master.corrections is None else (master.group, master.corrections)
        stops = clock.stops if master.corrections is None else master.stops
        if skew is None or (skew.agrees and corrections == clock.corrections and not clock.doubt and stops == clock.stops):
            return False
        if not skew.agrees:
            clock.set(clock.now_ms() + skew.low_ms)
        clock.corrections = corrections
        clock.doubt = None
        clock.stops = stops
        return True

    async def _save(self) -> None:
        with suppress(DiskFull):  # the cleaner saves it too
            await self._file.save()

    # --- as the master

    def begin_round(self, replication: Replication) -> None:
        """Prepare for a new role. A slave only notes where its log ends. A master brings its clock in line with the log."""
        self._replication = replication
        self._follow.set()
        if self.broker.is_slave:
            self._copies_from = self._store.max_phy if self._copies_from is None else self._copies_from
            return
        clock = self._clock
        store = self._store
        self._logged = self._read_log()
        # This broker may have copied the former master's last correction with the log, before it has asked for the clock.
        if self._logged.count >= max(1, clock.corrections.count):
            if not clock.doubt:
                clock.set(clock.now_ms() + self._logged.total_ms - clock.corrections.total_ms)
            clock.corrections = self._logged
        self._fit_to_log()
        # As a slave, this broker has copied records, but has never got its master's clock. The doubt then covers the time since the last of
        # those records, in place of its own outage.
        if clock.doubt and self._copies_from not in (None, store.max_phy):
            last_ms = store.last_store_ms + sum_after(clock.corrections.steps, store.max_phy - 1)
            former = clock.doubt
            clock.doubt = Step(store.max_phy, max(0, clock.now_ms() - last_ms))
            clock.stops += (Step(former.phy, -min(former.ms, clock.doubt.ms)), clock.doubt)
        clock.stops = fitted(clock.stops, store.min_phy, store.max_phy)
        self._copies_from = None
        if clock.doubt:
            self._begin_doubt(clock.doubt.ms)

    def _begin_doubt(self, outage_ms: int) -> None:
        """Decide how long a new master doubts an outage. A single broker may end the doubt at once.

        In a group only a second clock confirms an outage, unless it is so short that a wrong clock does little harm.
        """
        is_long = outage_ms >= (LONG_OUTAGE_MS if self._is_single else COMPARE_S * 1000)
        if not self._is_single:
            self._doubt_until = inf if is_long else trio.current_time() + COMPARE_S
            until = "only when another broker of the group answers"
        elif self._file.was_found and (self._clock.skew_ms() or (is_long and not self._is_vouched_for)):
            # With a skew, a time server has shown that the clock at the boot was wrong. `_settle` takes that outage back.
            self._doubt_until = trio.current_time() + DOUBT_ALONE_S
            until = f"in {DOUBT_ALONE_S:.0f} s, unless the clock is set by then"
        else:
            self._clock.doubt = None
            self._is_unsaved = True
            return
        if is_long:
            logger.warning(
                "this machine's clock says that the broker group was down for %d s: that clock may be wrong, so delayed and scheduled "
                "messages may be late: they will count that time as a part of their wait %s",
                outage_ms // 1000,
                until,
            )

    def _fit_to_log(self, *new: Step) -> None:
        """Add the `new` steps to the corrections, and fit all steps into the range of the log.

        A step can lie beyond the log's end: a slave may have heard of a correction before it has copied the log up to there.
        """
        clock = self._clock
        store = self._store
        clock.corrections = replace(clock.corrections, steps=fitted([*clock.corrections.steps, *new], store.min_phy, store.log.next_phy))

    def refused(self) -> None:
        self._fit_to_log()

    async def run(self) -> None:
        """The master's loop: ask the other clocks, end a doubt or make a correction, and write the result to the log and the file."""
        clock = self._clock
        assert self._replication is not None
        slept_ms = self._slept_ms()
        while True:
            self._lead.clear()
            peers = await self._ask(peer_addresses(self._replication))
            await trio.lowlevel.checkpoint_if_cancelled()
            before = clock.doubt, clock.corrections
            if clock.doubt:
                self._settle(peers)
            # A master that reaches none of its slaves corrects nothing, because its own wall clock may be the wrong one.
            elif (peers or self._is_single) and (step_ms := correction_ms(clock.skew_ms(), [peer.wall for peer in peers])):
                logger.warning(
                    "the clock that this broker group uses for scheduled messages is corrected by %+.1f s, to agree with its machines' "
                    "clocks",
                    step_ms / 1000,
                )
                self._move(step_ms, since=0)
            has_changed = before != (clock.doubt, clock.corrections)
            if has_changed or self._slept_ms() > slept_ms + JUMP_MS:
                slept_ms = self._slept_ms()
                self._on_change()
            await self._write()
            if has_changed or self._is_unsaved:
                self._is_unsaved = False
                await self._save()
            if clock.corrections != before[1]:
                await trio.sleep(CORRECT_EVERY_S)
            with trio.move_on_after(COMPARE_SOON_S if clock.doubt or clock.skew_ms() else LOOK_ALONE_S if self._is_single else COMPARE_S):
                await self._lead.wait()

    def _slept_ms(self) -> int:
        """A number that grows while the machine sleeps: the uptime less Trio's time.

        The group's clock counts a sleep, but Trio's does not. So tasks that wait for a due time must be woken after one.
        """
        return self.broker.store_service.host.uptime_ms() - int(trio.current_time() * 1000)

    def _settle(self, peers: Sequence[Peer]) -> None:
        """End the doubt if there is enough evidence, and move the clock if the outage had another length than it seemed.

        The best evidence is the group's clock at a broker that has no doubt. Without one, the wall clocks decide: when another broker
        answers, when a single broker's clock was set or is synchronised, or at `_doubt_until`.
        """
        clock = self._clock
        own_ms = self._clock.skew_ms()
        doubt = clock.doubt
        assert doubt is not None
        # The wall clock was set since the start, and not to a time before the outage.
        was_set = self._is_single and own_ms != 0 and own_ms >= -doubt.ms
        if running := [(peer.group, peer.corrections) for peer in peers if peer.group and peer.corrections]:
            skew, corrections = max(running, key=lambda one: one[1].count)
            # The two brokers may know different corrections. That difference is no part of the outage.
            skew = skew.plus(clock.corrections.total_ms - corrections.total_ms)
        elif peers or was_set or self._is_vouched_for or trio.current_time() >= self._doubt_until:
            skew = after_outage([Skew(own_ms, own_ms), *(peer.wall for peer in peers)], doubt.ms)
        else:
            return
        clock.doubt = None
        if not skew.agrees:
            clock.stops += (Step(doubt.phy, skew.low_ms),)
            self._move(skew.low_ms, since=doubt.phy)

    def _move(self, step_ms: int, *, since: int) -> None:
        """Move the clock by `step_ms`, and add that to the corrections. `_write` must follow before any other append.

        The clock was wrong for the records from log offset `since` on. `since` is 0 for an ordinary correction, and the log offset of the
        outage when a doubt ends.
        """
        clock = self._clock
        former = self._clock.corrections
        clock.set(clock.now_ms() + step_ms)
        total_ms = former.total_ms + (0 if since else step_ms)
        alone = self._is_single and not since and counts_pauses(former, step_ms)
        clock.corrections = replace(former, count=former.count + 1, total_ms=total_ms, alone=alone)
        self._fit_to_log(Step(since, -step_ms), Step(self._store.log.next_phy, step_ms))

    async def _write(self) -> None:
        """Append and commit the corrections, unless the log has their steps already. It does so even if the disk is too full for sends."""
        corrections = self._clock.corrections
        store = self._store
        if corrections.steps != fitted(self._logged.steps, store.min_phy, store.log.next_phy) and corrections != self._logged:
            with beyond_the_disk_limit(store):
                store.look_at_clock()
                self.broker.put_as_it_is(PutRequest(TIMER_TOPIC, QUEUE, msgspec.json.encode(corrections), {}, again=True))
            await self.broker.commit()
            self._logged = corrections
