"""Asks the other members of the broker group for a part of their log."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Literal, NamedTuple

from trmq.broker.membership.joining.joining import client_address
from trmq.broker.services.cluster.cluster_lookup import member_addresses, runtime_of
from trmq.broker.state.process import BrokerProcess
from trmq.errors import TrmqError
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request
from trmq.wire.headers.replica import ReadLog, ReadLogResponse

ASK_S = 10.0
"""The answer may have a record of many MiB."""


class Copy(NamedTuple):
    """A member's answer. `ReadLogResponse` has the other verdicts."""

    verdict: Literal["copy", "expired", "vanished", "lacks", "damaged", "unable", "silent"]
    """An `unable` member is Apache's, or of an earlier release."""
    records: bytes = b""
    epoch: int = 0
    is_master: bool = False
    damage_end: int = 0
    member: str = ""


def is_any_silent(answers: Iterable[Copy]) -> bool:
    """Whether a member has not answered. It may have a sound copy."""
    return any(copy.verdict == "silent" for copy in answers)


class Members:
    """The other members, as the name servers list them. `linked` gives the addresses that this broker knows by itself."""

    def __init__(self, broker: BrokerProcess, client: RemotingClient, linked: Callable[[], Iterable[str]] = tuple) -> None:
        self._broker = broker
        self._client = client
        self._linked = linked

    async def addresses(self) -> list[str]:
        config = self._broker.config
        found = [*self._linked(), *await member_addresses(self._client, config)]
        if config.ha_master_address:
            found.append(client_address(config.ha_master_address))
        return [address for address in dict.fromkeys(found) if address and address != self._broker.public_address]

    async def epoch_of(self, address: str) -> int:
        """The epoch of the newest election that a member knows of. 0 if it does not tell one."""
        epoch = (await runtime_of(self._client, address)).get("haEpoch", "")
        return int(epoch) if epoch.isdecimal() else 0

    async def fetch(self, address: str, offset: int, size: int) -> Copy:
        """Ask one member for the records from this log offset on."""
        config = self._broker.config
        header = ReadLog(config.broker_cluster_name, config.broker_name, offset, size)
        try:
            answer = await self._client.request(address, RequestCode.TRMQ_READ_LOG, header, timeout=ASK_S)
            if answer.code != ResponseCode.SUCCESS:
                return Copy("unable" if is_unknown_request(answer.code, answer.remark) else "silent", member=address)
            told = answer.header(ReadLogResponse)
        except (TrmqError, OSError):
            return Copy("silent", member=address)
        return Copy(told.verdict, bytes(answer.body), told.epoch, told.is_master, told.damage_end, told.member)
