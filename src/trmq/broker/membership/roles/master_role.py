"""`MasterRole`: what the masters of all modes do. They serve their slaves, write the changes of tables, and run the features.

Source: `BrokerController#changeSpecialServiceStatus`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress

import trio

from trmq.broker.services.changes.master import MasterChanges
from trmq.broker.serving.server.refusals import while_leaving
from trmq.broker.serving.server.requests import Request, handlers
from trmq.broker.serving.static_topics.remapping import watch_remapping
from trmq.broker.state.round import Handler, RoleHandlers, Round
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.broker.tables.log.changes import LOCK_QUEUE
from trmq.config import BrokerConfig
from trmq.errors import DiskFull
from trmq.replica.master import Master
from trmq.replica.standing.replica_state import Permission
from trmq.replica.transfer import MasterEnd
from trmq.runtime.signals import Signal

HAND_OVER_S = 3.0
"""How long a master that stops waits for its slaves."""


class MasterRole(ABC):
    """One round of a broker as the master of its group. `state.round.Role` describes the methods."""

    clean_as_slave = None

    def __init__(
        self, round_: Round, reader: ChangeReader, changes: MasterChanges, new_end: Callable[[int], MasterEnd] = MasterEnd
    ) -> None:
        broker = round_.broker
        assert not broker.is_slave
        self._broker = broker
        self._opened = round_.opened
        self._round = round_
        self._reader = reader
        self.changes = changes
        self._replication = round_.replication
        self._unsaved = Signal()
        self._refusal: Callable[[Request], Handler] | None = None
        """Set when this master has been replaced, or is leaving. It refuses the requests that need a master until the round ends."""
        self.master = round_.replication.master = self._new_master(broker.config, new_end)
        broker.metadata.on_mark = changes.notices.table_changed
        round_.opened.system_queues[reader.topic] = self._changes_dispatched
        broker.registration.on_replaced = self.give_way

    def _new_master(self, config: BrokerConfig, new_end: Callable[[int], MasterEnd]) -> Master:
        opened = self._opened
        round_ = self._round
        return Master(
            self._broker.host,
            config,
            opened.store_service,
            round_.replication.replicas,
            on_ack=round_.acks.pending.replicated,
            on_lag=round_.replication.confirm,
            on_members=self._members_changed,
            on_begin=opened.compaction.renew_below,
            answered=self._answered,
            new_end=new_end,
        )

    async def _answered(self, end: int) -> None:
        """Return when no answer waits for the log up to `end`. The answer to a repeated send may still be with the batcher."""
        await self._opened.batcher.settle()
        await self._round.acks.answered(end)

    def _changes_dispatched(self, queue_id: int, max_offset: int) -> None:
        """A master's tables have its changes already, so it only moves the reader's position."""
        self.changes.arrived(queue_id, max_offset)
        if queue_id != LOCK_QUEUE:
            self._reader.move_to(self.changes.applied_below(self._opened.store.confirm))

    def _members_changed(self) -> None:
        """A slave has come or gone: compare the clocks soon, and note the slaves in the group file."""
        self._opened.clock_keeper.compare_soon()
        self._opened.group_file.note_slaves(self._replication.replicas.present)
        self._unsaved.set()

    async def _keep_group_file(self) -> None:
        while True:
            await self._opened.group_file.save()
            await self._broker.inventory.save()
            await self._unsaved.wait()

    def tables_below(self) -> str:
        return str(self._reader.position) if self._opened.replica.may(Permission.SERVE_AS_MASTER) else ""

    def handlers(self) -> RoleHandlers:
        return self._working_handlers() if self._refusal is None else RoleHandlers(handlers(self._refusal), accepts_sends=False)

    def _working_handlers(self) -> RoleHandlers:
        return RoleHandlers(handlers(), accepts_sends=True)

    def _refuse_from_now_on(self, refusal: Callable[[Request], Handler]) -> None:
        """Refuse sends and the other requests that need a master, until the round ends."""
        self._refusal = refusal
        self._round.use_handlers(self.handlers())

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the writer of the changes and the features, and open the HA port. Raises `ConfigError` if it cannot be opened."""
        broker = self._broker
        opened = self._opened
        config = self._broker.config
        self.master.sessions.allow({} if config.namesrv_addresses else None)  # until the name servers have been asked
        nursery.start_soon(self._keep_group_file)
        may_serve = opened.replica.may(Permission.SERVE_AS_MASTER)
        await self.changes.start(nursery, is_in_group=config.elects or opened.group_file.known.slaves > 0, may_write=may_serve)
        broker.updates.publish()
        if may_serve:
            for feature in opened.features:
                feature.start(nursery)
            for topic in broker.topics.mappings:
                watch_remapping(self._round, topic, is_inherited=True)
        _, broker.registration.ha_port = await nursery.start(self.master.run, (config.bind_address, config.ha_listen_port))

    async def release(self) -> None:
        await self.finish()
        await self._opened.store_service.drain()

    async def finish(self) -> None:
        self._broker.metadata.on_mark = None

    @abstractmethod
    def give_way(self, address: str) -> None:
        """Give up the master's role, because a name server knows a newer master at this address."""

    async def hand_over(self) -> None:
        """Stop storing and delivering, and let the slaves copy the end of the log, the consumer offsets and the delay progress.

        A slave that becomes the master without them would deliver messages twice.
        """
        opened = self._opened
        if self._replication.newer or (not self._replication.replicas.connected and not self._replication.joined):
            return
        if not opened.replica.may(Permission.SERVE_AS_MASTER):  # it refuses clients already, and must pass no table on (`late_log`)
            await self._log_copied(trio.current_time() + HAND_OVER_S)
            return
        self._refuse_from_now_on(while_leaving)
        await opened.features.stopped()
        deadline = trio.current_time() + HAND_OVER_S
        with trio.move_on_at(deadline), suppress(DiskFull):
            await self.changes.write()
            await opened.commit()  # the system may still hold up the write of the last sends
        self._replication.leaving = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._log_copied, deadline)
            nursery.start_soon(self.changes.progress_at_slaves, HAND_OVER_S)
        await self._log_copied(deadline)  # a send that was under way may have been stored and answered meanwhile

    async def _log_copied(self, deadline: float) -> None:
        """Wait until the slaves have acknowledged the log's end, at most until `deadline`.

        Slaves that did not JOIN, such as Apache's, report nothing else.
        """
        with trio.move_on_at(deadline):
            await self.master.log_copied()
