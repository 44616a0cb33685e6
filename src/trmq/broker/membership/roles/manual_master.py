"""The master of a manual group. No election tells it of its slaves or of a successor, so it asks the name servers.

Upholds P-RT-7, P-RT-8.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import NoReturn

import trio

from trmq.broker.services.changes.manual import ManualChanges
from trmq.broker.services.cluster.cluster_lookup import is_master, newer_master, slaves_registered, vacant
from trmq.broker.serving.server.refusals import as_replaced
from trmq.broker.serving.server.requests import REQUESTS
from trmq.broker.serving.static_topics.moved_queues import SENDS_WAIT_S, watch_mappings
from trmq.broker.state.round import RoleHandlers, Round
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.errors import TrmqError
from trmq.host import WouldBlock
from trmq.remoting.lookup import ips_of
from trmq.replica.slave_session import PAUSE_MAX_S
from trmq.runtime.signals import Signal
from trmq.wire.bodies import encode_body
from trmq.wire.codes import RequestCode
from trmq.wire.headers.route import QueryDataVersion

from .empty_master import watch_for_other_log
from .loading import prepare_master_tables
from .master_role import MasterRole

logger = logging.getLogger("trmq.replica")

LOOK_S = 30.0
"""The longest time between two queries for the group's registered brokers."""
BEAT_S = 5.0
"""The time between two heartbeats to a name server."""
SILENT_S = 20.0
"""Name servers drop the master of a manual group after this silence. Only then do Apache's consumers and the proxy turn to a slave."""
STALE_S = 180.0
"""A name server lists a broker for up to 120 s after a power loss. A broker that is still listed after this time is running."""
FIRST_SEND_S = PAUSE_MAX_S + 0.5
"""A SYNC_MASTER with an empty store holds its first sends this long, or until it has a slave. A running slave reconnects in that time."""


class ManualMaster(MasterRole):
    """One round as the master of a manual group. `state.round.Role` describes the methods."""

    def __init__(self, round_: Round, reader: ChangeReader) -> None:
        self._look = Signal()
        self._slave_came = Signal()
        self._slave_ips: dict[str, list[str]] = {}
        """The last known IP addresses of the slaves' host names."""
        self._identified: set[str] = set()
        """The addresses of the registered slaves that have connected with a JOIN."""
        self._began = trio.current_time()
        self._slaves_told = round_.opened.group_file.known.slaves
        self._lost_from: set[int] = set()
        """The log offsets at which this master may have lost records. `prepare` fills the set, and `ManualChanges` reads it."""
        self._may_store = trio.Event()
        """Sends are held until this is set: see `FIRST_SEND_S`."""
        if not round_.opened.origin.is_in_question or round_.broker.config.broker_role != "SYNC_MASTER":
            self._may_store.set()
        super().__init__(round_, reader, ManualChanges(round_.master_parts(), round_.opened.group_file, self._lost_from))

    def _members_changed(self) -> None:
        super()._members_changed()
        self._look.set()
        self._identified |= {slave.address for slave in self.master.sessions.admitted()}
        self._slave_came.set()
        if self._replication.replicas.present:
            self._release_sends()
        if self._opened.group_file.known.slaves > self._slaves_told:  # the roster's entry counts them
            self._slaves_told = self._opened.group_file.known.slaves
            self._broker.registration.accepted.set()
        if self._opened.group_file.known.slaves:  # Apache's slaves send no JOIN
            self.changes.writer.begin()

    async def prepare(self) -> None:
        if self._opened.identity.succeeds_another_master:
            logger.warning("%s", self._opened.group_file.lost_by_promotion)
            self._opened.group_file.note_alone()
            await self._opened.group_file.save()  # before the role, which is the only sign of the promotion
        self._opened.group_file.note_whole()  # an operator has chosen this log
        self._opened.group_file.note_master_end(0)
        self._opened.group_file.note_tables(lacking=False)
        await self._opened.note_role(changed=await prepare_master_tables(self._opened))
        self._lost_from.update(loss.end for loss in self._broker.divergences.losses)

    async def start(self, nursery: trio.Nursery) -> None:
        broker = self._broker
        if broker.config.namesrv_addresses:
            broker.routes.unchecked = set(broker.topics.mappings) if broker.divergences.losses else set()
            broker.routes.sends_wait_until = trio.current_time() + SENDS_WAIT_S
        await super().start(nursery)
        if broker.config.namesrv_addresses:
            nursery.start_soon(watch_mappings, self._round)
            nursery.start_soon(self._show_life)
            nursery.start_soon(self._tell_of_first_message)
        if self._opened.origin.is_in_question:
            nursery.start_soon(watch_for_other_log, self._opened, self._round.remoting)
        if not self._may_store.is_set():
            nursery.start_soon(self._hold_first_sends)

    def _working_handlers(self) -> RoleHandlers:
        working = super()._working_handlers()
        if self._may_store.is_set():
            return working

        def hold(*_: object) -> NoReturn:
            raise WouldBlock(self._may_store.wait)

        # The kernel stores no send meanwhile, because it leaves the first one of each queue to these handlers.
        held = {code: hold for code, request in REQUESTS.items() if request.action == "Pub"}
        return RoleHandlers(working.by_code | held, accepts_sends=True)

    async def _hold_first_sends(self) -> None:
        await trio.sleep(FIRST_SEND_S)
        while self._opened.origin.suspects:  # `watch_for_other_log` is asking that slave, or is ending the round
            await self._opened.origin.cleared.wait()
        self._release_sends()

    def _release_sends(self) -> None:
        if not self._may_store.is_set():
            self._may_store.set()
            self._round.use_handlers(self.handlers())

    async def _tell_of_first_message(self) -> None:
        """Have the roster's entry written as soon as the log has a message. The next registration may be 30 s away."""
        opened = self._opened
        if opened.origin.has_messages:
            return
        while not opened.origin.has_messages:
            await opened.store_service.written.reach(opened.store.max_phy + 1)
        self._broker.registration.accepted.set()

    def _leads_a_group(self) -> bool:
        """Whether this master has or had a slave, and was not replaced."""
        return bool(self._opened.group_file.known.slaves or self._replication.joined) and not self._replication.newer

    async def _show_life(self) -> None:
        """Register with a short expiry, and send heartbeats. A broker without slaves needs neither."""
        registration = self._broker.registration
        while not self._leads_a_group():
            await self._slave_came.wait()
        registration.expiry_ms = round(SILENT_S * 1000)
        registration.topics_changed(self._broker.topics.table)  # Apache's name server may delete the topics that a registration lacks
        async with trio.open_nursery() as nursery:
            while not self._replication.newer:
                for link in registration.links:
                    if link.registered:
                        nursery.start_soon(self._beat, link.address)
                await trio.sleep(BEAT_S)

    async def _beat(self, name_server: str) -> None:
        """Send a heartbeat: QUERY_DATA_VERSION, which each release of the name server counts as one.

        The answer is not needed. A name server that drops the broker also closes its connection.
        """
        broker = self._broker
        config = self._broker.config
        header = QueryDataVersion(config.broker_name, broker.registration.broker_addr, config.broker_cluster_name, config.broker_id)
        version = encode_body(broker.topics.version)
        with suppress(TrmqError, OSError):
            await self._round.remoting.request(name_server, RequestCode.QUERY_DATA_VERSION, header, version, timeout=SILENT_S)

    def give_way(self, address: str) -> None:
        """Stop storing messages, because the group has a newer master and they would be lost.

        Disconnect the slaves, so that they find the new master.
        """
        config = self._broker.config
        if self._replication.newer:
            return
        self._replication.newer = address
        self._refuse_from_now_on(as_replaced)
        self._broker.registration.withdraw()
        self._opened.features.stop()
        logger.error(
            "this master of %s was replaced by the one at %s while it could not be reached: this broker accepts no messages any more. "
            "Run `trmq ha demote`, or start it as a slave (brokerRole=SLAVE, brokerId above 0); unreplicated messages then go to a file",
            config.broker_name,
            address,
        )
        self.master.sessions.dismiss(f"this master was replaced by the one at {address}")
        self._look.set()

    async def run(self) -> None:
        """Ask the name servers for the group's brokers when a slave connects or leaves, and every `LOOK_S`."""
        config = self._broker.config
        while config.namesrv_addresses:
            self._look.clear()
            if self._replication.newer:
                await self._come_back()
                return
            found = await slaves_registered(self._round.remoting, config, self._broker.config.namesrv_addresses)
            if not self._replication.newer and (newer := await self._newer_master()):
                self.give_way(newer)
            if found is not None:
                self._replication.policy.registered = found
                self.master.sessions.allow(await self._unidentified(found))
            with trio.move_on_after(LOOK_S):
                await self._look.wait()

    async def _newer_master(self) -> str | None:
        broker = self._broker
        return await newer_master(self._round.remoting, broker.config, broker.registration.broker_addr, broker.topics.version.state_version)

    async def _come_back(self) -> None:
        """Become the master again if the other master died before this broker started.

        Name servers list a dead broker for a while. If the other master answers, or is still listed after `STALE_S`, this broker stays
        replaced.
        """
        broker = self._broker
        round_ = self._round
        while trio.current_time() < self._began + STALE_S and not await is_master(round_.remoting, broker.config, self._replication.newer):
            if await vacant(round_.remoting, broker.config, broker.registration.broker_addr):
                logger.warning(
                    "the other master of %s, at %s, is gone: this broker is the master again, but has only the messages of its own log, "
                    "and lacks those that only the other master stored",
                    broker.config.broker_name,
                    self._replication.newer,
                )
                await self._opened.note_role(demoted=True)
                broker.rounds.restart_role()
                return
            await trio.sleep(LOOK_S)

    async def _unidentified(self, registered: Mapping[int, str]) -> dict[str, int]:
        """The number of registered slaves at each IP address that did not JOIN. A host name keeps its addresses if a lookup fails."""
        counts: dict[str, int] = {}
        known: dict[str, list[str]] = {}
        self._identified &= {*registered.values(), *(slave.address for slave in self.master.sessions.admitted())}
        for broker_id, address in registered.items():
            if self.master.sessions.connected(broker_id) is None:
                name = address.rpartition(":")[0]
                known[name] = known.get(name) or await ips_of(self._broker.host, name) or self._slave_ips.get(name, [])
                for ip in known[name]:
                    # A name server still lists a trmq slave that has just died. A peer at another IP must not ack in its place.
                    if address not in self._identified or ip in self._replication.replicas.unidentified:
                        counts[ip] = counts.get(ip, 0) + 1
        self._slave_ips = known
        return counts
