"""Finds the brokers that run, but wait at their start. No name server lists them, so they would count as stopped.

Their data directories may have the only copy of acknowledged messages. The advice for a stopped broker would then destroy those.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from trmq.client import Client
from trmq.client.core.parallel import ask_each
from trmq.client.internals import Internals
from trmq.config.fields import peer_entries
from trmq.wire.codes import RequestCode
from trmq.wire.damage import WAITING_ADDRESS, WAITING_GROUP, WAITING_VOTER

from .damage import known_members
from .reports import BrokerReport

ASK_S = 1.5
"""Most brokers that no name server lists are down, and their machines may be silent."""


class StartingBroker(NamedTuple):
    """A broker that waits at its start. `voter` is its dLegerSelfId or "", and `cause` its own sentence with the remedy."""

    group: str
    address: str
    voter: str
    cause: str

    @property
    def problem(self) -> str:
        who = f"the voter {self.voter}" if self.voter else "the broker"
        return f"{who} at {self.address} runs, but waits at its start: {self.cause}"


async def starting_brokers(mq: Client, reports: Sequence[BrokerReport]) -> list[StartingBroker]:
    """Ask the members that the brokers of these reports know of, and that are not among them."""

    async def ask(address: str) -> StartingBroker | None:
        answer = await Internals(mq.admin).remoting.request(address, RequestCode.GET_BROKER_RUNTIME_INFO, timeout=ASK_S)
        if WAITING_GROUP not in answer.ext:
            return None
        own_address = answer.ext.get(WAITING_ADDRESS, address)
        return StartingBroker(answer.ext[WAITING_GROUP], own_address, answer.ext.get(WAITING_VOTER, ""), answer.remark or "")

    listed = {report.info.address for report in reports}
    found, _ = await ask_each(sorted(set(_member_addresses(reports)) - listed), ask)
    return sorted(set(filter(None, found.values())))


def _member_addresses(reports: Sequence[BrokerReport]) -> Iterator[str]:
    """The addresses at which further members may listen.

    A voter may never have met the others, as after a restore. On machines of their own, all voters have the same port.
    """
    present = {(report.info.broker_name, report.config.get("dLegerSelfId")) for report in reports}
    for report in reports:
        yield from known_members(report.runtime)
        if report.config.get("enableDLegerCommitLog") == "true":
            port = report.info.address.rpartition(":")[2]
            for voter, address in peer_entries(report.config["dLegerPeers"]):
                if (report.info.broker_name, voter) not in present:
                    yield f"{address.rpartition(':')[0]}:{port}"
