"""Rounds: a broker serves in one role per round. A role change ends one round and begins the next, while the store stays open.

    open store ─┬─ store service, table writers, statistics, connections to name servers
                └─ round ─┬─ group commit, pending answers, held pulls, notices
                          ├─ the role's tasks, registration
                          └─ ports ─ connections ─ jobs

    between two rounds: finish the writes ─ release the old role ─ note the new role ─ truncate ─ fit the tables to the log

A round ends its connections. Clients and slaves assume that the log behind one connection never changes, and they compare logs on each new
one. Pending answers, held pulls, running jobs and all that the broker knows of a connection end with it. Only producers stay
connected to a master that hands over (`failover.hand_over`), and while it forwards their sends.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Protocol

import trio

from trmq.errors import DiskFull
from trmq.remoting import RemotingClient

from .base.latest import Latest
from .base.transitions import STOP_GRACE_S, RoleChange
from .features.dedup.duplicates import window_tasks
from .features.timers.handing_back import hand_back
from .membership.failover.roles import ElectedRoles
from .membership.naming.addresses import follow_names
from .membership.naming.new_group import await_users
from .membership.naming.reply_marks import follow_other_masters
from .membership.naming.roster import beside_registration, write_last_entry
from .membership.naming.unfinished import find_unfinished
from .membership.roles.loading import refit_tables
from .membership.roles.manual_roles import ManualRoles
from .membership.roles.truncation import note_damage, truncate_log
from .membership.small_files.running import check_small_files
from .serving.reports.capacity import usages
from .serving.server.ports import Ports
from .serving.switching.forwarding import forwards
from .serving.switching.hand_over import successor_registered
from .serving.switching.role_change import apply_change
from .serving.upkeep.leftovers import Leftovers
from .serving.upkeep.sweep import Sweep, may_sweep
from .state.open_store import LoadedStore, OpenStore
from .state.round import Role, Round
from .tables.log.change_reader import PATH as POSITION_PATH
from .tables.log.change_reader import ChangeReader
from .tables.log.changes import log_topic

logger = logging.getLogger("trmq.broker")


class Roles(Protocol):
    """The steps that depend on how the master is chosen: by an operator, by a vote or by a controller.

    An object lives as long as the store is open.
    """

    async def take_role(self) -> None:
        """Between two rounds: make the broker's configuration say whether it is the master of the next one."""

    async def fit_tables(self) -> None:
        """The log is ready for the next round: apply the changes in it that this round needs."""

    def role(self, round_: Round) -> Role:
        """Make the role of this new round."""

    async def listening(self) -> None:
        """Called in each round when the ports are open, so that the broker's address is known."""

    async def save(self) -> None:
        """Save the state that the next start needs. The store is about to be closed."""


class Rounds:
    """Runs one round after the other on one open store.

    `broker.rounds` is another object: it has the requests to end a round (`Transitions`), which this class carries out. `begin` makes
    each round, and puts it into `latest_round`. Each round awaits `free_port` before it opens the ports, and calls `started` as soon as
    clients can connect.
    """

    _ports: Ports
    _roles: Roles

    def __init__(
        self,
        opened: LoadedStore,
        latest_round: Latest[Round],
        begin: Callable[[LoadedStore, trio.Nursery, RemotingClient, Callable[[Round], Role]], Round],
        free_port: Callable[[], Awaitable[None]],
        started: Callable[[Role], None],
    ) -> None:
        self._broker = opened.broker
        self._opened = opened
        self._latest_round = latest_round
        self._begin = begin
        self._free_port = free_port
        self._started = started
        self._role: Role | None = None
        """The role that has not been released yet. If the store closes, it gets `finish`."""

    async def run(self) -> None:
        """Serve in rounds until the store is to be closed, and then do the last writes."""
        broker = self._broker
        try:
            with broker.rounds.grace as grace:
                async with _running(broker.stats.run, broker.metadata.run, broker.offset_writer.run) as nursery:
                    await nursery.start(self._opened.store_service.run)
                    await self._serve_all()
                    await broker.metadata.write_last()
                    # Apache's broker may open this store next. Without its timer log, it would deliver timers again.
                    if broker.rounds.stopping.is_set():
                        await hand_back(self._opened.store_service, broker.config)
            if grace.cancelled_caught:
                text = (
                    "the last writes before the stop did not finish within %g s, so consumers may repeat messages as after a crash: "
                    "check the disk's speed"
                )
                logger.warning(text, STOP_GRACE_S)
        finally:
            # The last writes must be able to open files, even if clients have used up the descriptors.
            broker.host.descriptors.lend_reserve()
            if self._role is not None:
                with trio.move_on_after(STOP_GRACE_S / 2, shield=True):
                    await self._role.finish()

    async def _serve_all(self) -> None:
        """Run rounds until the store is to be closed. Raises `DiskFailed` if that is the reason."""
        broker = self._broker
        names = self._broker.registration
        first = True
        async with _running() as nursery:
            remoting = RemotingClient(
                broker.host,
                nursery,
                on_request=names.notified,
                on_closed=names.connection_lost,
                credentials=broker.config.inner_credentials,
            )
            self._ports = Ports(self._opened, self._latest_round, nursery)
            self._roles = _new_roles(self._opened, self._latest_round, nursery, remoting)
            while not broker.rounds.closes_store:
                await broker.housekeeping.drop_holds()
                change = await self._carry_out_requests(first=first)
                if not broker.rounds.closes_store:
                    await self._round(remoting, change)
                first = False
            if broker.rounds.failure is None:
                await check_small_files(self._opened)
                await self._roles.save()
        # The disk has failed while the round was ending, so `_leave` has not raised the error.
        if broker.rounds.failure is not None:
            raise broker.rounds.failure

    async def _carry_out_requests(self, *, first: bool) -> RoleChange | None:
        """Prepare the next round: take the new role, truncate the log if that was requested, and fit the tables to the log.

        `first`: no round has run on this open store. Returns the requested change of the role, which `_serve` reports as done.
        """
        broker = self._broker
        opened = self._opened
        requests = broker.rounds
        change = requests.change
        truncation = requests.truncation
        requests.truncation = None
        requests.leaving.clear()
        if truncation is not None:
            note_damage(opened, truncation)
        if change is not None:
            await apply_change(opened, self._latest_round.value, change)
        await self._roles.take_role()
        # Only a slave truncates. A broker that has become the master meanwhile keeps the tail that only it has.
        if truncation is not None and broker.is_slave:
            await truncate_log(opened, truncation)
        # The skipped truncation would have removed records that could not be dispatched. A master needs their indexes, so recovery must
        # repair the store.
        if truncation is not None and opened.store.follows and not broker.is_slave:
            requests.repair()
        if not requests.closes_store:
            await broker.reserve.with_descriptors(self._roles.fit_tables)
        if (change or truncation or not first) and not requests.closes_store:
            await broker.reserve.with_descriptors(partial(refit_tables, opened))
        return change

    async def _round(self, remoting: RemotingClient, change: RoleChange | None) -> None:
        """Run one round: prepare the role, serve in it, and release it unless the store is to be closed."""
        broker = self._broker
        opened = self._opened
        async with _running() as nursery:
            round_ = self._begin(opened, nursery, remoting, self._roles.role)
            role = self._role = round_.role
            await role.prepare()
            services = round_.acks, opened.batcher, broker.holds, broker.notices, broker.housekeeping
            window = await window_tasks(opened.duplicates, master=not broker.is_slave)
            for task in (*(service.run for service in services), broker.housekeeping.watch, *window):
                nursery.start_soon(task)
            with Leftovers(round_, partial(usages, round_), partial(may_sweep, opened), partial(Sweep, round_)).watching():
                await self._serve(round_, role, change)
            # The next role must find no record that is appended but not written.
            while len(opened.batcher) and not broker.rounds.closes_store:
                with suppress(DiskFull):
                    await opened.commit()
        if not broker.rounds.closes_store:
            await role.release()
            self._role = None
            opened.last_stop = "clean"

    async def _serve(self, round_: Round, role: Role, change: RoleChange | None) -> None:
        """Start the role, open the ports and register. Serve until the end of the round is requested, and then leave the role."""
        broker = self._broker
        # The blocks end from right to left: the ports, the role's tasks, and last the registration and `role.run`.
        async with _running() as outward, _running() as tasks, self._closing_ports(round_, tasks):
            await role.start(tasks)
            await self._free_port()
            broker.rounds.serves_since = trio.current_time()
            await self._ports.open()
            await self._roles.listening()
            self._started(role)
            if change is not None:
                broker.rounds.change = None
                change.done.set()
            if broker.registration.links:
                outward.start_soon(self._register, round_, outward)
            outward.start_soon(role.run)
            broker.rounds.serving = broker.rounds.count = broker.rounds.count + 1
            broker.reserve.keep_descriptors()
            try:
                await broker.rounds.leaving.wait()
            finally:
                broker.rounds.serving = 0
            broker.reserve.lend_for_role()
            await self._leave(round_, role)

    @asynccontextmanager
    async def _closing_ports(self, round_: Round, tasks: trio.Nursery) -> AsyncIterator[None]:
        """Close the ports at the end of the block, and cancel the role's `tasks` in the same step.

        The exception is a broker that forwards sends and has answered all that it stored. It keeps its listeners and its producers.
        """
        broker = self._broker
        opened = self._opened
        kept = False
        rule = None if opened.failover is None else opened.failover.serving.rule
        try:
            yield
            # This elected master has lost its role after it began a transfer. The time for which it forwards sends counts from now.
            if rule is not None and rule.over and rule.began_transfer:
                rule.set_draining(True)
                broker.rounds.handed_over_at = trio.current_time()
            if forwards(opened) and not broker.rounds.closes_store:
                await self._ports.keep_senders(also_consuming=rule is not None)
                kept = not len(opened.batcher) and not len(round_.acks.pending)
        finally:
            if not kept:
                tasks.cancel_scope.cancel()
                with trio.CancelScope(shield=True):
                    await self._ports.close()

    async def _register(self, round_: Round, nursery: trio.Nursery) -> None:
        """Register at the name servers for the rest of the round, and run the tasks that go with the registration."""
        broker = self._broker
        # A master that has just handed over waits briefly until no name server shows it as the master. Registering as a slave before its
        # successor has registered would leave the routes without a master.
        if broker.is_slave:
            await successor_registered(broker.config, round_.remoting, broker.rounds, broker.public_address)
        beside = partial(beside_registration, round_, partial(find_unfinished, self._opened), partial(follow_names, self._opened))
        if broker.config.await_users_of:
            await nursery.start(await_users, round_)
        if broker.guard.marks_requests and not broker.is_slave and broker.configured.origins["bindRepliesToUser"] == "default":
            nursery.start_soon(follow_other_masters, round_)
        await broker.registration.run(round_.remoting, broker.public_address, beside)

    async def _leave(self, round_: Round, role: Role) -> None:
        """Take the last steps of a round, while its connections are still open. Raises `DiskFailed` if the disk has failed.

        The broker unregisters only if it closes the store. After a role change, the next registration replaces this one. So a silent name
        server does not delay the change.
        """
        broker = self._broker
        if broker.rounds.failure is not None:
            raise broker.rounds.failure
        if broker.rounds.closes_store:
            await write_last_entry(round_, partial(find_unfinished, self._opened))
            await broker.registration.unregister()
        self._opened.pops.writer.stop_deferring()
        await role.hand_over()


def _new_roles(opened: OpenStore, latest_round: Latest[Round], nursery: trio.Nursery, remoting: RemotingClient) -> Roles:
    """Create the `Roles` of the broker's mode, with their `ChangeReader`. Start the task that saves that reader's position."""
    broker = opened.broker
    reader = ChangeReader(
        log_topic(broker.config),
        opened.store,
        broker.tables,
        broker.offsets,
        broker.deleted,
        broker.metadata,
        from_apache=opened.last_stop.startswith("apache"),
    )
    nursery.start_soon(reader.run)
    broker.inventory.rewriters[POSITION_PATH] = reader.write_again
    if opened.failover is None:
        return ManualRoles(opened, reader)
    return ElectedRoles(opened, latest_round, opened.failover, reader, nursery, remoting)


@asynccontextmanager
async def _running(*tasks: Callable[[], Awaitable[object]]) -> AsyncIterator[trio.Nursery]:
    """Start `tasks` in a new nursery. All its tasks are cancelled at the end of the block."""
    async with trio.open_nursery() as nursery:
        for task in tasks:
            nursery.start_soon(task)
        yield nursery
        nursery.cancel_scope.cancel()
