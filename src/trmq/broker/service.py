"""`Broker`: one broker of one group. It opens the store and serves rounds (`round`) until it is stopped.

A failed write, sync or read ends `run` with `DiskFailed`. The broker never retries, and leaves the store as after a crash.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

import trio

from trmq.common.store_layout import VOTE
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, StoreMismatch, Unreadable
from trmq.host import Address, Host
from trmq.log import Store, StoreService, open_store
from trmq.log.durability.durability import ReopenNeeded
from trmq.remoting import Budget, Connection, RemotingClient
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.group_file import GroupFile
from trmq.replica.standing.identity import load_identity
from trmq.runtime.nursery import first_cause, unless
from trmq.runtime.pacing import step_clock
from trmq.runtime.progress_log import ProgressLog

from .base.latest import Latest
from .base.own_name import check_own_name
from .base.reading_rule import remedy, stopping_at_a_failed_read
from .base.settings import store_config
from .base.transitions import STOP_GRACE_S, RoleChange
from .membership.failover.roles import prepare_store
from .membership.failover.vote import broker_ids, configured_group, forget_vote
from .membership.mending.at_start import has_members, repair_at_start
from .membership.mending.mender import Mender
from .membership.mending.unflushed_tail import mend_unflushed_tail
from .membership.naming.addresses import find_own_ip
from .membership.roles.loading import load_tables
from .membership.small_files.at_start import keep_inventory, mend_small_files
from .membership.small_files.running import check_small_files
from .released import ReleasedBroker
from .round import Rounds
from .services.cluster.cluster_lookup import refuse_duplicate_broker
from .serving.reports.lag import first_wanted
from .serving.server.waiting_port import serve_while_waiting
from .serving.switching.hand_over import drain
from .serving.switching.role_change import NO_ROOM, request_change
from .state.open_store import LoadedStore, OpenStore
from .state.process import BrokerProcess
from .state.round import Role, Round

logger = logging.getLogger("trmq.broker")


class Broker(BrokerProcess, ReleasedBroker):
    """A broker that can be run and stopped. It adds the life cycle to `BrokerProcess`. Handlers and services never see this class.

    Code beside a broker, such as its metrics or a test, reaches the open store and the round from here.
    """

    def __init__(
        self,
        host: Host,
        config: BrokerConfig,
        origins: Mapping[str, str] | None = None,
        *,
        zone: str = "",
        budget: Budget[Connection] | None = None,
        group_count: int = 0,
    ) -> None:
        super().__init__(host, config, origins, zone=zone, budget=budget, group_count=group_count)
        self.latest_store = Latest[OpenStore]()
        self.latest_round = Latest[Round]()
        self.role: Role | None = None
        """The role of the last round in which clients could connect. None before the first."""
        self.mender: Mender | None = None
        """That of the store that was opened last."""
        self._task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED

    @property
    def opened(self) -> OpenStore:
        """`latest_store`, for a caller that knows that `run` has started."""
        return self.latest_store.require()

    @property
    def round(self) -> Round:
        """`latest_round`, for a caller that knows that `run` has started."""
        return self.latest_round.require()

    @property
    def store(self) -> Store:
        """The log and the queues of `opened`."""
        return self.opened.store

    @property
    def failover(self) -> Failover | None:
        """The state of the elections. None without elections, and until the store is open."""
        opened = self.latest_store.value
        return None if opened is None else opened.failover

    async def change_role(self, role: str, broker_id: int = 0) -> None:
        """Make the running broker a SYNC_MASTER, an ASYNC_MASTER, or a SLAVE with `broker_id`. Returns when it serves in that role.

        Raises `ConfigError` if role and id do not fit, another running broker has the id, the log lacks a damaged tail, the disk is
        full, or this broker stops first.
        """
        change = RoleChange(role, broker_id)
        await request_change(self, lambda: self.latest_round.value, change)
        await unless(self.rounds.stopping, change.done.wait)
        if not change.done.is_set():
            raise ConfigError(f"the broker stopped before it served as {role}")
        if self.config.broker_role != role and (refusal := self.opened.replica.refusal_to_lead):
            raise ConfigError(refusal)
        if (self.config.broker_role, self.config.broker_id) != (role, broker_id):
            raise ConfigError(NO_ROOM)

    def check_keys(self) -> None:
        """Check the configuration. Raises those errors of `run` that need neither store nor port."""
        config = self.config
        check_own_name(config)
        if config.enable_dleger_commit_log:
            broker_ids(configured_group(config))

    async def drain(self) -> None:
        """Prepare a stop: hand an elected master's role over, and forward the sends of producers until they have moved."""
        await drain(self.latest_store, self.latest_round)

    def stop(self) -> None:
        """Begin an orderly stop; `run` returns when it is done."""
        self.rounds.stop()

    async def run(self, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until `stop` or cancellation; either way the stop is orderly, within `STOP_GRACE_S`.

        Calls `task_status.started(address)` when clients can connect. Raises `ConfigError` for a busy port; `StoreLocked`, `StoreMismatch`
        or `CorruptRecord` if the store cannot be opened; and `DiskFailed` if the disk fails later.
        """
        check_own_name(self.config)
        step_clock.set(self.host.step_clock)
        self._task_status = task_status
        self._log_updates()
        if warning := self.config.election_warning:
            logger.warning("%s", warning)
        try:
            async with trio.open_nursery() as frame:
                frame.start_soon(self._stop_when_cancelled)
                with trio.CancelScope(shield=True):
                    if not self.config.elects:
                        await refuse_duplicate_broker(self.host, self.config, self.public_address if self.address[1] else None)
                    while not self.rounds.stopping.is_set():  # more than once only to repair the store, or to drop its log
                        await self._open_and_serve()
                if self.rounds.failure is not None:  # it came during the stop
                    raise self.rounds.failure
                frame.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            raise self.rounds.failure or first_cause(group) from None
        await trio.lowlevel.checkpoint_if_cancelled()

    def _log_updates(self) -> None:
        """Log the settings that admin commands have changed, and those that a later edit of the configuration overrides."""
        overridden = self.updates.overridden()
        for key, update in self.updates.table.items():
            if key in overridden:
                logger.info(
                    "the configuration was edited after an admin command set %s=%s, so the edited value is in effect", key, update.value
                )
            # A master sets this key itself, when it has created the applications' user.
            elif update.value != update.instead and key != "initApplicationGroups":
                logger.info(
                    "%s=%s is in effect, because it was changed at run time (usually by an admin command); it overrides %s (%s)",
                    key,
                    update.value,
                    update.instead,
                    update.source,
                )

    async def _stop_when_cancelled(self) -> None:
        """Turn a cancellation of `run` into an orderly stop. The rounds are shielded, so only this task sees the cancellation."""
        try:
            await trio.sleep_forever()
        finally:
            self.stop()

    def _begin_round(
        self, opened: LoadedStore, nursery: trio.Nursery, remoting: RemotingClient, new_role: Callable[[Round], Role]
    ) -> Round:
        """Make the next round, and put it in the place of the former one."""
        round_ = Round(opened, nursery, remoting, new_role)
        self.latest_round.value = round_
        self.begin_round()
        return round_

    def _round_started(self, role: Role) -> None:
        """Note that clients can connect. Only the first round reports that to the caller of `run`."""
        self.role = role
        self.rounds.began.set()
        self._task_status.started(self.address)
        self._task_status = trio.TASK_STATUS_IGNORED

    async def _attach(self, service: StoreService) -> OpenStore:
        """Make the parts for a store that was just opened, and put them in the place of the former store's. Raises `StoreMismatch`."""
        group_file = GroupFile(service.store, self.inventory)
        identity = load_identity(self.host)
        if warning := identity.renamed(self.config):
            logger.warning("%s", warning)
        if not self.config.enable_dleger_commit_log:
            await self.inventory.unlist(VOTE)
            await forget_vote(self.host.disk)  # it may leave a marker, which `Failover` reads
        opened = OpenStore(self, service, group_file, identity)
        self.latest_store.value = opened
        keep_inventory(opened)
        self.attach(service)
        return opened

    async def _open_and_serve(self) -> None:
        """Open the store, load the tables, serve rounds until the store must be closed, and close it."""
        await find_own_ip(self)
        if not await unless(self.rounds.stopping, partial(mend_small_files, self)):
            return
        drop_log = self.rounds.drops_log
        self.rounds.drops_log = False
        progress = ProgressLog(trio.current_time)
        repair = partial(repair_at_start, self, serve_while_waiting) if has_members(self) else None
        config = store_config(self.config, self.store_host)
        mend_tail = partial(mend_unflushed_tail, self, config)
        opening = partial(open_store, self.host, config, drop_log=drop_log, repair=repair, before_recovery=mend_tail)
        try:
            service = await unless(self.rounds.stopping, opening)
        except* Unreadable as group:
            raise Unreadable(f"{first_cause(group)}, so the broker does not start: {remedy()}") from None
        if service is None:  # stopped during a long recovery
            return
        try:
            with stopping_at_a_failed_read(service, self.rounds.stop):
                progress.tell("starting: the message store is open, and has %d queues", len(service.store.indexes))
                opened = await self._attach(service)
                self.mender = Mender(opened, self.latest_round, serve_while_waiting)
                async with trio.open_nursery() as nursery:
                    await nursery.start(self.mender.run)
                    await self._load_and_serve(opened, self.mender, progress)
                    nursery.cancel_scope.cancel()
        except* ReopenNeeded as group:
            logger.warning(
                "the broker now closes its message store and opens it again by itself, to finish a truncation: %s", first_cause(group)
            )
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + STOP_GRACE_S) as grace:
                await service.close(grace)
            self.rounds.store_closed()

    async def _load_and_serve(self, opened: OpenStore, mender: Mender, progress: ProgressLog) -> None:
        """Load the tables of a store that was just opened, and serve rounds until it must be closed."""
        await prepare_store(opened)
        if not self.is_slave and (refusal := opened.replica.refusal_to_lead):
            raise StoreMismatch(refusal)
        if (loaded := await load_tables(opened)) is None:
            opened.store_service.durability.stays_unclean = opened.last_stop != "clean"  # the next start must still learn of a crash
            return
        opened.owed.debts.first_wanted = partial(first_wanted, opened)
        progress.tell("starting: %d topics and %d consumer groups are loaded", len(self.topics.table), len(self.groups.table))
        async with trio.open_nursery() as nursery:
            await nursery.start(opened.clock_keeper.follow)
            nursery.start_soon(mender.scrub, partial(check_small_files, opened))
            await Rounds(loaded, self.latest_round, self._begin_round, mender.end_start, self._round_started).run()
            nursery.cancel_scope.cancel()
        await mender.finish()
