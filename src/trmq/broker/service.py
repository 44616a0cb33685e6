"""`Broker`: one broker of one group. It opens the store and serves rounds (`round`) until it is stopped.

A failed write, sync or read ends `run` with `DiskFailed`. The broker never retries, and leaves the store as after a crash.
"""

from __future__ import annotations

import logging
from functools import partial

import trio

from trmq.errors import ConfigError, StoreMismatch, Unreadable
from trmq.host import Address
from trmq.log import open_store
from trmq.log.durability.durability import ReopenNeeded
from trmq.replica.standing.identity import load_identity
from trmq.runtime.nursery import first_cause, unless
from trmq.runtime.pacing import step_clock
from trmq.runtime.progress_log import ProgressLog

from .base.own_name import check_own_name
from .base.reading_rule import remedy, stopping_at_a_failed_read
from .base.settings import store_config
from .base.transitions import STOP_GRACE_S, RoleChange
from .membership.failover.roles import prepare_store
from .membership.failover.vote import broker_ids, configured_group
from .membership.naming.addresses import find_own_ip
from .membership.roles.loading import load_tables
from .round import Role, Rounds
from .services.cluster.cluster_lookup import refuse_duplicate_broker
from .serving.switching.role_change import NO_ROOM, request_change
from .state import BrokerState

logger = logging.getLogger("trmq.broker")


class Broker(BrokerState):
    """A broker that can be run and stopped. It adds the life cycle to `BrokerState`. Handlers and services never see this class."""

    role: Role
    """The role of the current round."""

    async def change_role(self, role: str, broker_id: int = 0) -> None:
        """Make the running broker a SYNC_MASTER, an ASYNC_MASTER, or a SLAVE with `broker_id`. Returns when it serves in that role.

        Raises `ConfigError` if role and id do not fit, another running broker has the id, the log lacks a damaged tail, the disk is
        full, or this broker stops first.
        """
        change = RoleChange(role, broker_id)
        await request_change(self, change)
        await unless(self.rounds.stopping, change.done.wait)
        if not change.done.is_set():
            raise ConfigError(f"the broker stopped before it served as {role}")
        if self.config.broker_role != role and (refusal := self.replica.refusal_to_lead):
            raise ConfigError(refusal)
        if (self.config.broker_role, self.config.broker_id) != (role, broker_id):
            raise ConfigError(NO_ROOM)

    def check_keys(self) -> None:
        """Check the configuration. Raises those errors of `run` that need neither store nor port."""
        config = self.config
        check_own_name(config)
        if config.enable_dleger_commit_log:
            broker_ids(configured_group(config))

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
        self._task_status: trio.TaskStatus[Address] = task_status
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
                logger.info("the configuration was edited after an admin command set %s=%s, so the edit counts", key, update.value)
            elif update.value != update.instead:
                logger.info("%s=%s, as an admin command set it, instead of %s (%s)", key, update.value, update.instead, update.source)

    async def _stop_when_cancelled(self) -> None:
        """Turn a cancellation of `run` into an orderly stop. The rounds are shielded, so only this task sees the cancellation."""
        try:
            await trio.sleep_forever()
        finally:
            self.stop()

    def _round_started(self, role: Role) -> None:
        """Note that clients can connect. Only the first round reports that to the caller of `run`."""
        self.role = role
        self.rounds.began.set()
        self._task_status.started(self.address)
        self._task_status = trio.TASK_STATUS_IGNORED

    async def _open_and_serve(self) -> None:
        """Open the store, load the tables, serve rounds until the store must be closed, and close it."""
        await find_own_ip(self)
        drop_log = self.rounds.drops_log
        self.rounds.drops_log = False
        progress = ProgressLog(trio.current_time)
        opening = partial(open_store, self.host, store_config(self.config, self.store_host), drop_log=drop_log)
        try:
            service = await unless(self.rounds.stopping, opening)
        except* Unreadable as group:
            raise Unreadable(f"{first_cause(group)}, so the broker does not start: {remedy()}") from None
        if service is None:  # stopped during a long recovery
            return
        try:
            with stopping_at_a_failed_read(service, self.rounds.stop):
                progress.tell("starting: the store is open, and has %d queues", len(service.store.indexes))
                self.attach(service)
                self.identity = load_identity(self.host)
                if warning := self.identity.renamed(self.config):
                    logger.warning("%s", warning)
                await prepare_store(self)
                if not self.is_slave and (refusal := self.replica.refusal_to_lead):
                    raise StoreMismatch(refusal)
                if not await load_tables(self):
                    service.durability.stays_unclean = self.last_stop != "clean"  # the next start must still learn of a crash
                    return
                progress.tell("starting: %d topics and %d groups are loaded", len(self.topics.table), len(self.groups.table))
                async with trio.open_nursery() as nursery:
                    await nursery.start(self.clock_keeper.follow)
                    await Rounds(self, self._round_started).run()
                    nursery.cancel_scope.cancel()
        except* ReopenNeeded as group:
            logger.warning("the store is opened again: %s", first_cause(group))
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + STOP_GRACE_S) as grace:
                await service.close(grace)
            self.rounds.store_closed()
