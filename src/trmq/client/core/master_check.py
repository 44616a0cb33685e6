"""A proxy checks that it reaches each master, and reports the unreached ones to the name servers. An operator's tool reads them there.

Such a report moves no role: other clients reach the master, and the next master might be out of reach for another proxy.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from math import inf

import msgspec
import trio

from trmq.credentials import Credentials
from trmq.errors import ConnectionLost, RemoteRefused, TrmqError
from trmq.host import Host
from trmq.remoting import RemotingClient, parse_address
from trmq.route.views import MASTER_ID
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import ClusterInfo, KVTable
from trmq.wire.codes import RequestCode
from trmq.wire.roster import UNREACHED

from .name_servers import NameServers
from .parallel import ask_each

logger = logging.getLogger("trmq.relay")

CHECK_S = 2.0
"""The pause between two checks."""
ASK_S = 2.0
"""The timeout of a connection and of a request."""
HUNG_UP_S = 60.0
"""How long the checks leave out a master that has closed the connection without ever answering."""
FAILURES = 2
"""A master is reported after this many failed checks in a row. One that dies fails only one check, and then has a successor."""

# A report is renewed every `RENEW_S`, and is valid for `VALID_MS`. So the report of a proxy that has stopped expires.
RENEW_S = 10.0
VALID_MS = 90_000


class Unreached(msgspec.Struct, frozen=True):
    """A proxy's report that it does not reach a master.

    The name servers keep only one for each broker group. So proxies that come and go leave nothing behind that grows.
    """

    proxy: str
    master: str
    error: str
    at_ms: int


async def unreached_masters(names: NameServers, now_ms: int) -> dict[str, Unreached]:
    """The valid reports, by broker group."""
    found: dict[str, Unreached] = {}
    with suppress(TrmqError):  # also if there is none
        answer = await names.ask(RequestCode.GET_KVLIST_BY_NAMESPACE, {"namespace": UNREACHED}, timeout=ASK_S)
        for group, text in decode_body(answer.body, KVTable).table.items():
            with suppress(msgspec.DecodeError, RecursionError):
                found[group] = msgspec.json.decode(text, type=Unreached)
    return {group: report for group, report in found.items() if abs(now_ms - report.at_ms) < VALID_MS}


class MasterCheck:
    """The task of a proxy that checks the masters and writes the reports.

    A name server that checks users takes the reports only with `credentials`, which may be those of any user.
    """

    def __init__(self, host: Host, name_servers: Sequence[str], credentials: Credentials | None = None) -> None:
        self._credentials = credentials
        self._host = host
        self._addresses = [parse_address(one) for one in name_servers]
        self.unreached: dict[str, Unreached] = {}
        self._failures = Counter[str]()
        self._answered: set[str] = set()
        self._hung_up: dict[str, float] = {}
        self._told_at: dict[str, float] = {}
        """Broker group -> when its report was last sent."""

    def change_password(self, password: str) -> None:
        """Sign later reports with this password. Call it only while `run` runs."""
        self._to_name_servers.change_password(password)

    async def run(self) -> None:
        """Check until cancelled. Polling is needed, because no event reports a link that has fallen silent."""
        async with trio.open_nursery() as nursery:
            self._remoting = RemotingClient(self._host, nursery, connect_timeout=ASK_S)
            self._to_name_servers = RemotingClient(self._host, nursery, connect_timeout=ASK_S, credentials=self._credentials)
            self._names = NameServers(self._host, self._to_name_servers, self._addresses, 0, lambda: False)
            while True:
                await trio.sleep(CHECK_S)
                with suppress(TrmqError):
                    await self._check()
                    await self._tell()

    async def _check(self) -> None:
        """Ping each registered master, and set `unreached` to those that have failed `FAILURES` checks in a row."""
        groups = decode_body((await self._names.ask(RequestCode.GET_BROKER_CLUSTER_INFO)).body, ClusterInfo).broker_addr_table
        masters = {group.broker_addrs[MASTER_ID]: name for name, group in groups.items() if MASTER_ID in group.broker_addrs}
        self._hung_up = {address: at for address, at in self._hung_up.items() if trio.current_time() < at + HUNG_UP_S}
        _, errors = await ask_each([one for one in masters if one not in self._hung_up], self._ping)
        self._answered &= masters.keys()
        self._failures = Counter({address: self._failures[address] + 1 for address in errors})
        lasting = [address for address, count in self._failures.items() if count >= FAILURES]
        self.unreached = {masters[one]: Unreached(self._host.name, one, str(errors[one]), self._host.wall_ms()) for one in lasting}

    async def _ping(self, address: str) -> None:
        """Send a request that needs no credentials. Any answer will do. Raises `TrmqError` if the master counts as not reached."""
        conn = await self._remoting.connection(address, timeout=ASK_S)
        try:
            await conn.request(RequestCode.TRMQ_NONCE, timeout=ASK_S)
        except TrmqError as error:
            self._remoting.abandon(address)
            # A broker that demands TLS always hangs up on a proxy that only passes its clients' TLS on.
            if address in self._answered or not isinstance(error, ConnectionLost):
                raise
            self._hung_up[address] = trio.current_time()
        else:
            self._answered.add(address)

    async def _tell(self) -> None:
        """Write the present reports to the name servers, and delete those that have ended.

        A report is renewed, because another proxy may have deleted it, or a name server may have missed it.
        """
        now = trio.current_time()
        for group in sorted(self._told_at.keys() - self.unreached.keys()):
            with suppress(TrmqError):
                if now < self._told_at[group] + VALID_MS / 1000:
                    with suppress(RemoteRefused):  # a repeat would be refused too
                        await self._names.ask_all(RequestCode.DELETE_KV_CONFIG, {"namespace": UNREACHED, "key": group})
                del self._told_at[group]
        for group, report in self.unreached.items():
            if group not in self._told_at:
                logger.warning(
                    "this proxy does not reach the master of %s: %s; the proxy keeps checking, and starts no failover", group, report.error
                )
            if now >= self._told_at.get(group, -inf) + RENEW_S:
                value = msgspec.json.encode(report).decode()
                self._told_at[group] = now
                with suppress(TrmqError):
                    await self._names.ask_all(RequestCode.PUT_KV_CONFIG, {"namespace": UNREACHED, "key": group, "value": value})
