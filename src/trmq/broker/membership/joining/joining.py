"""How a slave finds its master, and learns whether it may follow it.

    name servers (or haMasterAddress) say where the master is ─▶ JOIN over the remoting port ─▶ a token for the HA port
    an Apache master does not know JOIN: the slave checks its configuration, its log's end and one record

`join_protocol` decides. This module sends the requests.

Source: ref:ha#3; `DefaultHAClient`. Upholds P-HA-1.
"""

from __future__ import annotations

from functools import partial
from typing import NoReturn

import trio
from msgspec.structs import replace

from trmq.broker.services.cluster.cluster_lookup import cluster_info, is_master
from trmq.broker.state.round import Round
from trmq.broker.tables.log.changes import has_only_progress
from trmq.errors import ConfigError, ConnectionLost, RequestTimeout
from trmq.log.base.cold_reads import loaded
from trmq.log.follower import Follower
from trmq.remoting import Connection, RemotingClient, parse_address
from trmq.replica.join_protocol import ASK_S, EXPIRED, SlaveJoin, expired, join_request
from trmq.replica.quorum import EVERYTHING
from trmq.replica.slave_session import CannotFollow, MasterAddress, NewCopyNeeded, TruncationNeeded
from trmq.replica.standing.replica_state import Permission
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request
from trmq.wire.command import Command
from trmq.wire.headers.replica import Join, JoinResponse

from .apache_master import ApacheMaster

FIRST_ANSWER_S = 1.0
"""How long a slave waits for a name server's first answer, which has the master's address."""


class Joining:
    """Finds a slave's master, and checks that the slave's log is a copy of the master's. One per round.

    Set `client` before the first request. `failover.slave.ElectedJoining` is the subclass for groups that elect their master.
    """

    def __init__(self, round_: Round, follower: Follower) -> None:
        broker = round_.broker
        opened = round_.opened
        self._broker = broker
        self._opened = opened
        self._round = round_
        self.rules = SlaveJoin(opened.store, was_master=opened.replica.may(Permission.TRUNCATE_BY_RECORDS))
        self.follower = follower
        self.client: RemotingClient
        self.master = ""
        """The master's client address, or "" if only its HA port is known."""
        self.apache = False
        """The master does not know JOIN, so it is taken for Apache's broker."""
        self.log_id = opened.identity.log_id
        """Names the store in which the group's log began, or is "". The master tells it, and the role saves it."""
        self.told: JoinResponse | None = None
        """The answer with which the master has admitted this slave. None for a master that does not know JOIN."""
        # A truncation ends the round. So `_may_lack_records` is False only in a former master's first round as a slave.
        has_lost_its_end = any(loss.end == opened.store.max_phy for loss in broker.divergences.losses)
        self._may_lack_records = has_lost_its_end or opened.identity.may_lack_records(broker.host, opened.last_stop)
        """Whether consumers may have read records that this log does not have."""
        self.master_end = EVERYTHING
        """The end of the master's log when it was found. `EVERYTHING` if that is not known."""
        self._compared: Connection | None = None
        """The connection on which the master last showed that its log continues this one."""

    async def connection(self) -> Connection:
        """A connection to the master's client port. Raises `TrmqError`.

        The logs are compared on each new connection. Another broker or another log may be at that address by now, and a copy of its tables
        would remove data that only this slave has.
        """
        conn = await self.client.connection(self.master, timeout=ASK_S)
        if conn is not self._compared:
            if not await self._is_copy():
                raise CannotFollow(
                    f"the broker at {self.master} is not the master of this slave's log any more: on a new connection, it did not confirm "
                    "that this slave's log is a copy of its own"
                )
            self._compared = conn
        return conn

    def leads_to_master(self, conn: Connection) -> bool:
        """Whether the broker behind this connection has shown that its log continues this one."""
        return conn is self._compared

    def shared_end(self) -> int:
        """The log offset from which this log may have committed messages that the master never had. Retention must keep that part.

        In a manual group there is no such part.
        """
        return EVERYTHING

    async def _is_copy(self) -> bool:
        """Ask the broker at `master` whether this slave's log is a copy of its own."""
        if self.apache:
            return await ApacheMaster(self.client, self.master).continues(self.rules.records)
        answer = await self._ask_to_join()
        return answer.code == ResponseCode.SUCCESS and answer.header(JoinResponse).verdict == "follow"

    async def find(self) -> MasterAddress:
        """Locate the master and ask to join it. Returns where the slave connects to copy the log.

        Raises `CannotFollow` if the slave cannot follow now, and `TruncationNeeded` if it must first give up a part of its log.
        """
        broker = self._broker
        ha, registered = await self._locate()
        self.told = None
        self.master_end = EVERYTHING
        if self.rules.flushes_first:
            await self._opened.store_service.flush()
        try:
            conn = await self.client.connection(self.master, timeout=ASK_S)
            answer = await self._ask_to_join()
        except (ConnectionLost, RequestTimeout) as error:
            broker.registration.refresh()
            # No name server knows the master, so its client address was only a guess from haMasterAddress. The HA port may still answer.
            # With TLS, only a trusted address is followed without a check.
            if not registered and (not broker.config.dials_tls or parse_address(ha)[0] in broker.config.ha_trusted_ips):
                return self._unchecked_master(ha)
            raise CannotFollow(f"the master at {self.master} does not answer: {error}") from None
        self.apache = is_unknown_request(answer.code, answer.remark)
        master = await (self._apache_master(ha) if self.apache else self._joined_master(ha, answer))
        self._compared = conn
        return master

    async def _locate(self) -> tuple[str, bool]:
        """Set `master` to the master's client address. Returns its HA address, and whether a name server knows the master.

        Raises `CannotFollow` if there is no valid address.
        """
        broker = self._broker
        config = self._broker.config
        with trio.move_on_after(FIRST_ANSWER_S if config.namesrv_addresses else 0):
            await broker.registration.answered.wait()
        known = broker.registration.master
        if config.ha_master_address:
            ha = config.ha_master_address
        elif known is not None:
            ha = known[1]
        else:
            broker.registration.refresh()
            raise CannotFollow(await self._why_no_master())
        self.master = client_address(ha) if known is None else known[0]
        for address in (self.master, ha):  # a name server does not check the addresses that a broker registers
            try:
                parse_address(address)
            except ConfigError:
                raise CannotFollow(
                    f"the master of broker {config.broker_name} cannot be reached: it has registered {address[:255]!r} at the name server, "
                    "which is not an address of the form host:port; check brokerIP1, brokerIP2 and the ports at the master"
                ) from None
        return ha, known is not None

    async def _joined_master(self, ha: str, answer: Command) -> MasterAddress:
        """Act on a trmq master's answer to JOIN. Raises `CannotFollow` or `TruncationNeeded` unless the slave is admitted."""
        # This log ends before the master's begins, and may have another origin. It may hold the only copy of its messages.
        if answer.code == EXPIRED:
            await self._outlived(answer.remark or "")
        if answer.code != ResponseCode.SUCCESS:
            # The broker at that address may have become a slave, so ask the name servers again.
            self._broker.registration.refresh()
            raise CannotFollow(f"the master at {self.master} refuses this slave: {answer.remark}")
        told = answer.header(JoinResponse)
        # This log also ends before the master's begins, but both began in the same store. So the master has deleted these records for the
        # whole group, and the slave may drop its log at once.
        if told.verdict == "outlived":
            end = self._opened.store.max_phy
            self._truncate(NewCopyNeeded(end, expired(end, told.min_offset)))
        if told.verdict != "follow":
            await self._differs(told.max_offset, told.min_offset)
        self.told = told
        self.master_end = told.max_offset
        await self._compare_start(told.min_offset, told.lacks_from)
        config = self._broker.config
        # Two kinds of slave keep no log id. Under elections, the epochs tell more than an id. And a log that began with the master's last
        # file lacks records that nobody has deleted.
        self.log_id = "" if config.elects or config.sync_from_last_file else told.log_id
        return MasterAddress(parse_address(ha), self.master, token=told.token, end=told.max_offset)

    async def _compare_start(self, low: int, lacks_from: int | None = None) -> None:
        """Save in the group file whether this log lacks the group's older records.

        The master's log begins at `low`. If the master lacks older records itself, `lacks_from` is the start of the group's log.
        """
        file = self._opened.group_file
        start = low if lacks_from is None else lacks_from
        file.note_joined()
        file.compare(start, will_skip=lacks_from is not None or self._broker.config.sync_from_last_file)
        await file.save()

    async def _ask_to_join(self) -> Command:
        """Send JOIN, and return the master's answer.

        The request has a digest of this log's last bytes. If the master's log begins inside these bytes, it answers "shorter tail". The
        slave then asks again, with a digest of only the bytes that the master has.
        """
        since = 0
        while True:
            join = await loaded(self._broker.host.disk, partial(self._request, since), is_patient=False)
            answer = await self.client.request(self.master, RequestCode.TRMQ_JOIN, join, timeout=ASK_S)
            told = answer.header(JoinResponse) if answer.code == ResponseCode.SUCCESS else None
            if told is None or told.verdict != "shorter tail" or told.min_offset <= since:
                return answer
            since = told.min_offset

    def _unchecked_master(self, ha: str) -> MasterAddress:
        """Follow a master of which only the HA port is known. The slave can neither compare logs nor copy tables.

        Raises `CannotFollow` unless this slave's log is empty.
        """
        if self._opened.store.log.max_phy:
            raise CannotFollow(
                f"the master with the HA address {ha} cannot be asked whether this slave's log is a copy of its own: nothing answers at "
                f"{self.master}, and no name server knows it; set namesrvAddr to the master's name servers, or set the master's "
                "haListenPort to its listenPort + 1"
            )
        self.master = ""
        return MasterAddress(parse_address(ha), ha)

    async def can_be_asked(self) -> bool:
        """Whether the master now answers on the client port that `find` would use."""
        known = self._broker.registration.master
        config = self._broker.config
        return await is_master(self.client, config, client_address(config.ha_master_address) if known is None else known[0])

    def _request(self, since: int) -> Join:
        """Build the JOIN request. Its digest covers no byte before the log offset `since`."""
        broker = self._broker
        opened = self._opened
        address = broker.registration.broker_addr or broker.public_address
        join = join_request(broker.config, opened.store.log, address, opened.identity.store_id, since)
        # With two slaves, the other one may have been the master in between, and have died before the present one heard of it.
        had_one_successor = opened.group_file.known.slaves <= 1
        if self.rules.was_master and had_one_successor and not self._may_lack_records and not broker.config.elects:
            join = replace(join, is_whole=True)
        may_have_a_tail = self.rules.was_master or broker.config.elects
        # With the log id, the master may answer "outlived", and the slave drops its log. So a log that may have records of its own sends
        # none.
        return join if may_have_a_tail else replace(join, log_id=self.log_id or None)

    async def _why_no_master(self) -> str:
        """Tell the operator why no master is known, and what to do. It asks the name servers, to detect a wrong brokerClusterName."""
        config = self._broker.config
        if not config.namesrv_addresses:
            return "this slave has neither namesrvAddr nor haMasterAddress: set one of them"
        for name_server in config.namesrv_addresses:
            info = await cluster_info(self.client, name_server)
            group = info.broker_addr_table.get(config.broker_name) if info is not None else None
            if group is not None and group.cluster != config.broker_cluster_name and 0 in group.broker_addrs:
                return (
                    f"broker {config.broker_name} belongs to cluster {group.cluster} (its master is at {group.broker_addrs[0]}), this "
                    f"slave to {config.broker_cluster_name}: set brokerClusterName={group.cluster}"
                )
        return (
            f"no master of broker {config.broker_name} in cluster {config.broker_cluster_name} is registered at {config.namesrv_addr}: "
            "start it; if its data directory is lost, make the slave with the longest log the master with `trmq ha promote ADDRESS`"
        )

    # --- comparing the logs

    async def _apache_master(self, ha: str) -> MasterAddress:
        """Check a master that does not know JOIN: its configuration, and that its log continues this one.

        Raises `CannotFollow` or `TruncationNeeded` if the slave cannot follow it with this log.
        """
        apache = ApacheMaster(self.client, self.master)
        log = self._opened.store.log
        await apache.check(self._broker.config, log.segment_size)
        low, high = await apache.ends()
        self.master_end = high
        # This log is empty. There is nothing to compare, but the slave must choose where its copy begins.
        if self.follower.end is None:
            await self._compare_start(low)
            start = None
            if not self._broker.config.sync_from_last_file:
                start = await apache.start(self._opened.store_service, self.follower, low, high)
            return MasterAddress(parse_address(ha), self.master, start=start, end=high)
        if not await apache.continues(self.rules.records):
            await self._differs(high, low)
        if log.max_phy < low:
            await self._outlived(expired(log.max_phy, low))
        await self._compare_start(low)
        return MasterAddress(parse_address(ha), self.master, end=high)

    async def _differs(self, high: int, low: int) -> None:
        """Handle a log that is longer than the master's, or has diverged from it. The master's log reaches from `low` to `high`.

        It always raises: `TruncationNeeded` if the slave may give up its tail, and otherwise `CannotFollow`.
        """
        master = ApacheMaster(self.client, self.master)  # every broker answers these requests
        is_younger = self.rules.was_master and await master.begins_before(self.rules.records, low)
        self._truncate(
            await self.rules.truncation(self.master, low, high, master.holds, is_younger=is_younger, is_expendable=has_only_progress)
        )

    async def _outlived(self, reason: str) -> None:
        """Handle a log that ends before the master's begins, so that the two cannot be compared.

        It always raises: `CannotFollow` until this log's last record has expired, and then `TruncationNeeded` for a new copy.
        """
        self._truncate(await self.rules.new_copy(reason, self._has_expired))

    def _has_expired(self, stored_ms: int) -> bool:
        """Whether a record with this store time is older than fileReservedTime."""
        kept_s = self._broker.config.file_reserved_time * 3600
        return self._opened.store.now_ms() >= stored_ms + kept_s * 1000

    def _truncate(self, truncation: TruncationNeeded) -> NoReturn:
        """Raise `truncation`, which ends the round. Raises `CannotFollow` instead during the pause after a failed truncation."""
        until, why = self._broker.rounds.truncation_failure
        if trio.current_time() < until:
            raise CannotFollow(
                f"{truncation}, and the records that the master lacks cannot be saved to a file: {why}; until they are saved, this slave "
                "keeps its log and does not replicate"
            )
        raise truncation


def client_address(ha_address: str) -> str:
    """The default client address of a broker with this HA address: one port below."""
    ip, _, port = ha_address.rpartition(":")
    return f"{ip}:{max(1, int(port) - 1)}"
