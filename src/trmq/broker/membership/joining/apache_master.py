"""A slave's requests to an Apache master, which does not know JOIN. Every broker answers these requests.

The plain HA protocol does not tell the size of the master's segments, where its log begins and ends, or whether the record at
some offset is the same on both sides.

Source: ref:protocol#11.6, ref:ha#1 (ref:ha#H1, ref:ha#H6).
"""

from __future__ import annotations

import logging
from contextlib import suppress

from trmq.broker.features.pop.apache_database import EXPORT
from trmq.broker.services.cluster.cluster_lookup import broker_config
from trmq.common.record import decode_record
from trmq.config import BrokerConfig
from trmq.errors import ConnectionLost, CorruptRecord, RemoteProtocolError, RequestTimeout, Unreadable
from trmq.host import WouldBlock
from trmq.log import StoreService
from trmq.log.follower import Follower
from trmq.remoting import RemotingClient
from trmq.replica.divergence import Records
from trmq.replica.join_protocol import ASK_S
from trmq.replica.slave_session import CannotFollow
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command

logger = logging.getLogger("trmq.replica")


def ends_of(runtime_info: Command, address: str) -> tuple[int, int]:
    """The start and end of a broker's log, from its runtime info. Raises `CannotFollow`."""
    try:
        table = decode_body(runtime_info.body, KVTable).table
        return max(0, int(table["commitLogMinOffset"])), int(table["commitLogMaxOffset"])
    except (RemoteProtocolError, KeyError, ValueError):
        raise CannotFollow(
            f"the master at {address} does not say where its log begins and ends (its runtime info has no valid commitLogMinOffset and "
            "commitLogMaxOffset), so this slave cannot replicate from it for now"
        ) from None


class ApacheMaster:
    """Asks the Apache master at `address` about its configuration and its log.

    Without an answer, a question about the log raises `CannotFollow`, but `check` passes.
    """

    def __init__(self, client: RemotingClient, address: str) -> None:
        self._client = client
        self._address = address

    async def _ask(self, code: int, fields: dict[str, str] | None = None) -> Command:
        try:
            return await self._client.request(self._address, code, fields, timeout=ASK_S)
        except (ConnectionLost, RequestTimeout) as error:
            raise CannotFollow(f"the master at {self._address} does not answer: {error}") from None

    async def check(self, config: BrokerConfig, segment_size: int) -> None:
        """Raises `CannotFollow` if the master's configuration does not match this slave's."""
        theirs = await broker_config(self._client, self._address)
        size = theirs.get("mappedFileSizeCommitLog", str(segment_size))
        if size != str(segment_size):
            raise CannotFollow(
                f"the master at {self._address} has mappedFileSizeCommitLog={size}, this slave {segment_size}: set it to the master's "
                "value (a data directory that already contains messages has to be moved away)"
            )
        for key, ours in (("brokerClusterName", config.broker_cluster_name), ("brokerName", config.broker_name)):
            if theirs.get(key, ours) != ours:
                raise CannotFollow(f"the master at {self._address} has {key}={theirs[key]}, this slave {ours}: set {key}={theirs[key]}")
        if theirs.get("popConsumerKVServiceEnable") == "true":
            logger.warning(
                "the master at %s keeps popped messages outside its log (popConsumerKVServiceEnable), so a promotion of this slave skips "
                "the popped messages that have no ack: %s at the master",
                self._address,
                EXPORT,
            )

    async def ends(self) -> tuple[int, int]:
        """The start and end of the master's log."""
        return ends_of(await self._ask(RequestCode.GET_BROKER_RUNTIME_INFO), self._address)

    async def record(self, offset: int) -> bytes | None:
        """The record at a log offset, None if there is none. Raises `CannotFollow` if the master refuses, for example when busy."""
        answer = await self._ask(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": str(offset), "checked": "true"})
        if answer.code not in (ResponseCode.SUCCESS, ResponseCode.SYSTEM_ERROR):  # "not found" has no code of its own
            raise CannotFollow(
                f"the master at {self._address} refused to send its record at log offset {offset}, so this slave cannot compare the two "
                f"logs for now: {answer.remark} (code {answer.code})"
            )
        return bytes(answer.body) if answer.code == ResponseCode.SUCCESS and answer.body else None

    async def holds(self, offset: int, record: bytes) -> bool:
        """Whether the master has exactly this record at this offset."""
        return await self.record(offset) == record

    async def begins_before(self, records: Records, low: int) -> bool:
        """Whether the master's first record, at `low`, was stored before the first one of `records`."""
        log = records.log
        first = await self.record(low)
        with suppress(CorruptRecord, Unreadable):
            return first is not None and log.min_phy < log.max_phy and decode_record(first).store_ms < await records.store_ms(log.min_phy)
        return False

    async def continues(self, records: Records) -> bool:
        """Whether the master's log continues this one. Only the ends and the last record are compared."""
        end = records.log.max_phy
        low, high = await self.ends()
        last = await records.last()
        return end <= high and (last is None or last < low or await self.holds(last, await records.read(last)))

    async def start(self, service: StoreService, follower: Follower, low: int, high: int) -> int | None:
        """The offset that an empty slave must report to get the whole log, which reaches from `low` to `high`. None if 0 will do.

        Apache reads 0 as "the last file" (ref:ha#H1). So if the log begins at 0 and has several files, this method fetches and appends the
        first record. It returns None if the master does not show that record.
        """
        segment_size = follower.store.log.segment_size
        if low:
            return low - low % segment_size
        if high <= segment_size:
            return None
        record = await self.record(0)
        if record is None:
            return None
        try:
            follower.append(0, memoryview(record))
        except WouldBlock:
            await service.settle()
        await service.flush()  # under SYNC_FLUSH the slave reports only flushed bytes
        return len(record)
