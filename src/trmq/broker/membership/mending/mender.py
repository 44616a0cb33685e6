"""`Mender`: while a store is open, it scrubs the files and repairs the damaged places of the log.

The rule for all damage (D27): the broker notes it and drops nothing. It is unfit meanwhile, so a sound member serves. Readers of the place
wait. The broker fetches the records from a member that has them, and then it counts again.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf

import trio

from trmq.broker.base.latest import Latest
from trmq.broker.base.transitions import STOP_GRACE_S
from trmq.broker.membership.joining.member_client import member_client
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import DiskFailed, DiskFull, NotNow
from trmq.log.base.damage import Damaged, Place
from trmq.log.base.index_files import UNUSABLE
from trmq.log.commitlog.segment import segment_name
from trmq.log.mending.giving_up import loss_at
from trmq.log.mending.lost_files import DELETED_BY_HAND, rescue_open_files, restore_file
from trmq.log.mending.note import DamageNote, noted_places, read_note, recall_places, save_note
from trmq.log.mending.patch import Obsolete
from trmq.log.mending.scrubber import Scrubber
from trmq.replica.commit import Majority
from trmq.replica.epochs import EpochList
from trmq.replica.slave_session import TruncationNeeded
from trmq.replica.sync_state_set import SyncStateSet
from trmq.runtime.nursery import first_cause
from trmq.runtime.signals import Signal
from trmq.wire.damage import GiveUp, GiveUpReport

from . import at_start, log_repair
from .at_start import RETRY_S, ServeLog, is_configured_as_member
from .derived import mend_derived_files
from .giving_up import give_up_place, list_places
from .log_repair import LogRepair
from .members import Copy, Members
from .start_port import StartPort

logger = logging.getLogger("trmq.broker")

RETRY_MAX_S = 10.0
"""The pause between two searches for a copy doubles up to this."""
FIRST_PASS_S = 5.0
"""The scrubber leaves the disk to the start for this long."""
NAMING_S = 1.0
"""The readers of a place without a copy wait at most this long while its messages are looked up."""
FORGET_S = 24 * 3600.0
"""A member that is neither linked nor registered for this long no longer counts as one that may have a copy."""
NOTE_S = 300.0
"""A long pass saves its position at this interval."""


class Mender:
    """The tasks that keep the files of one open store sound. If there is damage before `end_start`, it runs `serve`."""

    def __init__(self, opened: OpenStore, latest_round: Latest[Round], serve: ServeLog) -> None:
        self._broker = opened.broker
        self._opened = opened
        self._latest_round = latest_round
        self._log = opened.store.log
        self._saved = read_note(self._log.disk)
        self._saving = trio.Lock()
        self._found = Signal()
        self._new_link = Signal()
        self._repair: LogRepair | None = None
        self._members: Members | None = None
        self._addresses = self._saved.members
        self._seen_at: dict[str, float] = {}
        self._repairing = trio.Lock()
        self._start_port = StartPort(partial(serve, self._broker, self._log, self._epochs))
        opened.mending.value = self
        self.scrubber = Scrubber(
            opened.store_service.durability, self._broker.damage, lambda: self._broker.config.scrub_bytes_per_second, self._saved.scrubbed
        )

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Repair until cancelled. It begins before the tables are loaded, because that reads the log. A failed disk stops the broker."""
        damage = self._log.damage
        try:
            async with member_client(self._broker) as client:
                self._members = Members(self._broker, client, self._linked)
                # A member that waits at its start is neither linked nor at a name server.
                known = Members(self._broker, client, lambda: [*self._linked(), *self._addresses])
                store = self._opened.store
                repair = LogRepair(self._log, known, self._broker.damage, self._epochs, lambda: store.config, at_start.GIVE_UP)
                self._repair = repair

                def changed() -> None:
                    repair.update_report()
                    self._found.set()

                damage.on_change = changed
                self._opened.store_service.cleaner.on_round = self._look_around
                recall_places(self._log, self._saved)
                changed()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._repair_all, repair, nursery)
                    await nursery.start(mend_derived_files, self._opened)
                    task_status.started()
                    # A reader may wait for a repair before the first round, where nothing else ends its wait.
                    await self._broker.rounds.stopping.wait()
                    await trio.sleep(STOP_GRACE_S + 1)
                    nursery.cancel_scope.cancel()
        except DiskFailed as error:
            self._fail(error)
        finally:
            self._repair = None
            damage.on_change = None
            damage.changed.notify_all()

    async def end_start(self) -> None:
        """Free the main port for a round. From now on, an operator can give records up at the running broker."""
        await self._start_port.close()
        if self._repair is not None:
            self._repair.remedy = log_repair.GIVE_UP
            self._repair.update_report()

    async def give_up(self, request: GiveUp) -> GiveUpReport:
        """Do what an operator's request asks for. Raises `ConfigError` to refuse it."""
        if request.start is None:
            return await list_places(self._opened)
        async with self._repairing:
            if self._repair is None:
                raise NotNow("the broker is stopping: try again later")
            report = await give_up_place(self._opened, self._repair, request)
        await self.save()
        return report

    async def scrub(self, check_small_files: Callable[[], Awaitable[None]]) -> None:
        """Check all files of the store again and again, until cancelled."""
        await trio.sleep(FIRST_PASS_S)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._scrub_small_files, check_small_files)
                nursery.start_soon(self._keep_members)
                while True:
                    if self._broker.config.scrub_bytes_per_second:
                        await self._scrub_log()
                    await trio.sleep(self._broker.config.scrub_pause_ms / 1000)
        except* DiskFailed as group:
            self._fail(DiskFailed(str(first_cause(group))))

    async def _scrub_small_files(self, check: Callable[[], Awaitable[None]]) -> None:
        """Check the tables and the files of the membership after each pause. A pass through the log may take days."""
        while True:
            if self._broker.config.scrub_bytes_per_second:
                await check()
            await trio.sleep(self._broker.config.scrub_pause_ms / 1000)

    async def _scrub_log(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._save_now_and_then)
            await self.scrubber.run_pass()
            nursery.cancel_scope.cancel()
        await self.save()

    async def _save_now_and_then(self) -> None:
        while True:
            await trio.sleep(NOTE_S)
            await self.save()

    async def save(self) -> None:
        """Save the places and the scrubber's position, if they have changed."""
        async with self._saving:
            note = DamageNote(noted_places(self._log), self.scrubber.position, self._addresses)
            if note != self._saved:
                with suppress(DiskFull), trio.CancelScope(shield=True):
                    await save_note(self._log.disk, note)
                    self._saved = note

    async def finish(self) -> None:
        """Take the last steps before the store is closed, after the last round."""
        if not self._opened.store_service.failed:
            with suppress(DiskFull):
                await self._opened.store_service.settle()
                await rescue_open_files(self._log)
            await self.save()

    def _fail(self, error: DiskFailed) -> None:
        self._opened.store_service.durability.failure = DiskFailed
        self._broker.rounds.stop(error)

    # --- the group

    @property
    def members(self) -> tuple[str, ...]:
        """The addresses of the other members, also of those that have recently left the name servers."""
        return self._addresses

    def _has_members(self) -> bool:
        """Like `has_members`, from memory: the process may have no free descriptor."""
        return self._opened.group_file.known.slaves > 0 or is_configured_as_member(self._broker)

    def _epochs(self) -> EpochList:
        failover = self._opened.failover
        return EpochList() if failover is None else failover.epochs

    async def _keep_members(self) -> None:
        """Save the members' addresses after each pause of the scrubber, and soon after a link to one has changed."""
        while True:
            await self._remember_members()
            with trio.move_on_after(self._broker.config.scrub_pause_ms / 1000):
                await self._new_link.wait()

    def _look_around(self) -> None:
        """Notice lost files and new members. The cleaner calls this in each round, so an idle broker needs no further timer."""
        self._look_for_lost_files()
        if not self._seen_at.keys() >= set(self._linked()):
            self._new_link.set()

    async def _remember_members(self) -> None:
        """Save the addresses of the other members. A former one stays until the group has as many without it, or for `FORGET_S`."""
        if self._members is not None and self._has_members():
            present = await self._members.addresses()
            now = trio.current_time()
            self._seen_at = {address: self._seen_at.get(address, now) for address in self._addresses} | dict.fromkeys(present, now)
            former = [address for address in self._addresses if now < self._seen_at[address] + FORGET_S]
            self._addresses = tuple(dict.fromkeys([*present, *former]))[: max(len(present), len(former))]
            await self.save()

    def _linked(self) -> list[str]:
        """The addresses of this broker's master or slaves. They need no name server."""
        if (round_ := self._latest_round.value) is None:
            return []
        replication = round_.replication
        if replication.master is not None:
            return sorted(slave.address for slave in replication.master.sessions.admitted() if slave.store_id)
        link = None if replication.slave is None else replication.slave.master
        return [] if link is None else [link.name]

    # --- the repair

    def _look_for_lost_files(self) -> None:
        """Note the segments whose files have vanished, and a truncated newest one. An open file hides both from its readers."""
        log = self._log
        names = set(log.disk.names(log.folder))
        for segment in log.segments:
            if segment.base < log.max_phy and segment_name(segment.base) not in names:
                log.damage.note(segment.base)
        last = log.segment_at(log.max_phy - 1)
        if last is not None and segment_name(last.base) in names and (size := log.disk.size_of(last.path)) < last.size:
            log.damage.note(min(last.base + size, log.max_phy - 1))

    async def _repair_all(self, repair: LogRepair, nursery: trio.Nursery) -> None:
        pause_s = RETRY_S
        while True:
            places = self._log.damage.places
            with trio.move_on_after(pause_s if places else inf):
                await self._found.wait()
            pause_s = min(2 * pause_s, RETRY_MAX_S) if places else RETRY_S
            if self._log.damage.places and self._has_members():
                self._start_port.open(nursery)
            # New places come first, because their readers wait.
            for place in sorted(self._log.damage.places, key=lambda place: (place.is_lasting, place.start)):
                try:
                    with suppress(Obsolete):
                        async with self._repairing:
                            if place in self._log.damage.places:
                                await self._repair_one(repair, place)
                except DiskFull as error:
                    repair.note_no_room(place, error)
            await self.save()

    async def _repair_one(self, repair: LogRepair, place: Place) -> None:
        if not self._has_members():
            await self._drop_deleted_start()
        if place not in self._log.damage.places or not await self._restore_file(place):
            return
        refusals = await repair.attempt(place)
        if refusals is None:
            return
        if place.has_vanished and place.start == self._log.min_phy and _was_deleted_everywhere(refusals):
            await self._drop_first()
        if place in self._log.damage.places and not place.is_lasting and place.end <= self._opened.store.confirm:
            with trio.move_on_after(NAMING_S), suppress(Damaged, *UNUSABLE):
                place.content = (await loss_at(self._log, self._opened.store.indexes, place)).summary()
        if place in self._log.damage.places:
            repair.note_lasting(place, refusals)
            self._lose_uncommitted(place)

    async def _drop_deleted_start(self) -> None:
        """Accept that the operator of a lone broker has deleted the oldest segments."""
        log = self._log
        while True:
            place = log.damage.at(log.min_phy)
            has_vanished = not log.disk.exists(log.segments[0].path) or (place is not None and place.has_vanished)
            if not has_vanished or not await self._drop_first():
                return

    async def _drop_first(self) -> bool:
        """Let the log begin after its oldest segment, which has vanished. Returns whether it did."""
        first = self._log.segments[0]
        if has_dropped := await self._opened.store_service.cleaner.drop_lost(first):
            logger.warning(DELETED_BY_HAND, first.path)
        return has_dropped

    async def _restore_file(self, place: Place) -> bool:
        """Give the place's file its size again. Returns False if the store must be opened again for that."""
        log = self._log
        segment = log.segment_at(place.start)
        assert segment is not None
        if not log.disk.exists(segment.path):
            # The broker still writes or syncs the removed file. `finish` saves its content.
            if segment.end > log.open.durable:
                self._broker.rounds.repair()
                return False
            segment.close()
            place.is_measured = False
            place.has_vanished = True
            await self.save()
        elif (size := log.disk.size_of(segment.path)) >= segment.size:
            return True
        elif segment.base + size < log.max_phy:
            log.damage.note(segment.base + size)
        if log.segment_at(segment.base) is not segment:
            raise Obsolete
        await restore_file(log.disk, segment.path, segment.size)
        if place not in log.damage.places:
            raise Obsolete
        return True

    def _lose_uncommitted(self, place: Place) -> None:
        """As an elected master, give up a damaged tail that was never committed. No slave can copy past it, so no send could succeed.

        The master knows that only of the records of its own epoch. An inherited one may have been acknowledged although no slave has it,
        as after a restore. That damage stays until an operator gives it up.
        """
        failover = self._opened.failover
        rule = None if failover is None else failover.serving.rule
        if rule is None or rule.over or not self._broker.config.keeps_committed or place.start < max(rule.start, rule.committed):
            return
        counted = rule.members if isinstance(rule, SyncStateSet) else rule.quorum.among or ()
        lacking = [id for id, ack in rule.replicas.identified.items() if 0 <= ack <= place.start and id in counted]
        if len(lacking) >= (rule.quorum.size if isinstance(rule, Majority) else 1):
            reason = f"{self._log.damage.describe(place)}, and no slave has got that record; the log is truncated there"
            self._broker.rounds.truncate(TruncationNeeded(place.start, reason, diverged=False))


def _was_deleted_everywhere(refusals: list[Copy]) -> bool:
    """Whether a vanished segment counts as expired: members have answered, and none of them may ever send it."""
    return bool(refusals) and all(copy.verdict in ("expired", "vanished", "unable") for copy in refusals)
