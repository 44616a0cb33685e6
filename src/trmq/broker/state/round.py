"""`Round`: the parts of a broker that must not outlive its role. It imports no handler and starts no task: `broker.round` runs it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple, Protocol, TypeAlias

import trio

from trmq import kernel
from trmq.broker.base.commit.ack_service import AckService
from trmq.broker.base.commit.pending_acks import PendingBatch
from trmq.broker.features.dedup.first_copies import FirstCopies
from trmq.broker.features.dedup.stored_sends import StoredSends
from trmq.broker.features.feature import RoundServices
from trmq.broker.services.changes.base import Changes
from trmq.broker.services.changes.master import MasterParts
from trmq.broker.services.cluster.answers import committed_frames
from trmq.broker.services.cluster.replication import Replication
from trmq.broker.services.passed_parts import PassedParts
from trmq.broker.services.start_times import StartTimes
from trmq.broker.services.write.admission import Admission
from trmq.broker.services.write.kernel_writer import KernelWriter
from trmq.broker.tables.locks import QueueLocks
from trmq.remoting import Answer, Connection, RemotingClient
from trmq.wire.command import Command

from .open_store import LoadedStore
from .process import BrokerProcess
from .validity import WhileMasterServes, WhileRoundServes

Handler: TypeAlias = Callable[["Round", Connection, Command], Answer]


class RoleHandlers(NamedTuple):
    """How a role answers requests at present."""

    by_code: dict[int, Handler]
    accepts_sends: bool
    """Sends and ends of transactions have their usual handlers, and not a refusal. Only then may the kernel store them itself."""


class Role(Protocol):
    """What a broker does as a master or as a slave. An object lives for one round, and its methods are called in this order."""

    @property
    def changes(self) -> WhileRoundServes[Changes]:
        """What a change of a table waits for in this role."""

    @property
    def clean_as_slave(self) -> WhileRoundServes[Callable[[], Awaitable[None]]] | None:
        """A slave removes unused topics with this function, because only its master knows which topics are unused. None on a master."""

    def tables_below(self) -> str:
        """The log offset below which the tables have each change, as text. "" if another broker must not mend its tables from them."""

    def handlers(self) -> RoleHandlers:
        """The handler of each request. A role whose handlers change during its round passes the new ones to `use_handlers`."""

    async def prepare(self) -> None:
        """Make the role durable."""

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the tasks that must run before clients connect."""

    async def run(self) -> None:
        """Do the role's own work, such as following the master. It runs while the broker listens."""

    async def hand_over(self) -> None:
        """Pass on what other brokers need. The round is about to end, but its connections are still open."""

    async def release(self) -> None:
        """Give the store back for the next role. The round has ended."""

    async def finish(self) -> None:
        """Do the last writes before the store is closed. It is called instead of `release`."""


class Round:
    """The time in which a broker serves in one role. Each request handler gets the round in which its request has arrived.

    A handler, a held request or a task of `nursery` ends before the next round is made, so it may keep this object. Ports and electors
    outlive a round, and keep a `Latest[Round]` instead.
    """

    broker: BrokerProcess
    opened: LoadedStore
    nursery: trio.Nursery
    """For tasks that end with the round."""
    remoting: RemotingClient
    """For requests to name servers and other brokers. Its connections stay open for the next round."""
    locks: WhileRoundServes[QueueLocks]
    replication: WhileRoundServes[Replication]
    first_copies: FirstCopies
    start_times: WhileRoundServes[StartTimes]
    passed_parts: WhileRoundServes[PassedParts]
    acks: WhileRoundServes[AckService]
    admission: WhileMasterServes[Admission]
    stored_sends: WhileMasterServes[StoredSends]
    kernel_writer: Final[WhileMasterServes[KernelWriter] | None]
    """None without the compiled kernel."""

    # --- the role, and copies of those of its values that requests read
    role: Role
    changes: WhileRoundServes[Changes]
    handlers: WhileRoundServes[dict[int, Handler]]
    """By request code. The role may replace them; see `use_handlers`."""
    accepts_sends: bool

    def __init__(self, opened: LoadedStore, nursery: trio.Nursery, remoting: RemotingClient, new_role: Callable[[Round], Role]) -> None:
        """Make the parts for the role that the configuration has now, and tell the longer-lived parts that a round begins.

        `new_role` gets this round when it has all members that are listed before `role`.
        """
        broker = opened.broker
        config = broker.config
        service = opened.store_service
        rule = None if opened.failover is None else opened.failover.serving.rule
        self.broker = broker
        self.opened = opened
        self.nursery = nursery
        self.remoting = remoting
        self.locks = QueueLocks()  # a master reads the valid ones from its log
        self.replication = Replication(config, opened.store, broker.holds, self._recount, rule)
        self.first_copies = FirstCopies(opened.store, nursery.start_soon, config.client_send_timeout_s)
        self.start_times = StartTimes(
            config=broker.current_config,
            now_ms=broker.now_ms,
            offsets=broker.offsets,
            topics=broker.topics,
            holds=broker.holds,
            store=opened.store,
            offset_by_time=opened.compaction.offset_by_time,
            check_committed=opened.check_committed,
            confirmed=self._confirmed,
            nursery=nursery,
            remoting=remoting,
        )
        self.passed_parts = PassedParts(nursery)
        broker.registration.begin_round(config)
        broker.housekeeping.offset_watch.begin_again()
        broker.disputes.begin_round(is_master=not broker.is_slave)
        broker.disputes.unheard.begin_round(nursery)
        nursery.start_soon(broker.disputes.run, lambda: self.replication.link_is_up)
        opened.elsewhere.begin_round()
        if not broker.is_slave:
            nursery.start_soon(opened.elsewhere.run, remoting)
        opened.batcher.begin_round()
        opened.clock_keeper.begin_round(self.replication)
        holders = rule or self.replication.replicas
        frames = PendingBatch.frames if rule is None else partial(committed_frames, rule)
        self.acks = AckService(config, holders, service.flushed, service.request_flush, broker.stats.stored, frames)
        self.admission = Admission(
            config=broker.current_config,
            topics=broker.topics,
            not_sendable=opened.not_sendable,
            service=service,
            replication=self.replication,
            acks=self.acks,
            failover=opened.failover,
            group_file=opened.group_file,
        )
        self.stored_sends = self._new_stored_sends()
        self.kernel_writer = self._new_kernel_writer() if kernel.compiled else None
        opened.latest_acks.value = self.acks
        opened.services.round.value = RoundServices(self.start_times, self.kernel_writer)
        opened.fitness.begin_round(nursery, remoting)
        self.role = new_role(self)
        self.changes = self.role.changes
        self.use_handlers(self.role.handlers())
        broker.latest_changes = self.changes

    def _new_stored_sends(self) -> StoredSends:
        broker = self.broker
        opened = self.opened
        return StoredSends(
            opened.store,
            broker.deleted,
            opened.transactions,
            self.acks,
            self.replication.can_vouch_for,
            opened.commit,
            broker.rounds.stop,
            broker.send_ok,
            broker.config.broker_name,
        )

    def _new_kernel_writer(self) -> KernelWriter:
        broker = self.broker
        opened = self.opened
        return KernelWriter(opened.store, broker.stats, broker.topics, broker.deleted, opened.not_sendable, opened.stamp)

    # --- for the role

    def master_parts(self) -> MasterParts:
        """Return the parts that a master's `changes` need in this round."""
        broker = self.broker
        return MasterParts(
            config=broker.current_config,
            service=self.opened.store_service,
            batcher=self.opened.batcher,
            replication=self.replication,
            tables=broker.tables,
            deleted=broker.deleted,
            metadata=broker.metadata,
            locks=self.locks,
        )

    def use_handlers(self, handlers: RoleHandlers) -> None:
        """Serve the next requests with these handlers, which come from `Role.handlers`.

        The two fields are copied into attributes, because each request reads one of them.
        """
        self.handlers = handlers.by_code
        self.accepts_sends = handlers.accepts_sends

    # --- callbacks of the parts

    def _recount(self) -> None:
        """Answer the sends that have enough copies now."""
        self.acks.pending.replicated()

    async def _confirmed(self, path: str, slaves_s: float) -> None:
        """Wait for a change of the table at `path` in the way of this round's role."""
        await self.changes.confirmed(path, slaves_s)
