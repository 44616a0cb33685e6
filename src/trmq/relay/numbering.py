"""`Numbering`: records the number of each group at the name servers, and reads what other proxies have recorded. See `ports`.

A name server that checks users takes a record only from a proxy with the brokers' secret. Any other proxy, such as the one beside an
application, reads those records. Where there is none, it uses a number only if the group's name gives it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

import trio

from trmq.client.core.calls import API_TIMEOUT, SOON, call
from trmq.client.core.name_servers import NameServers
from trmq.client.core.parallel import NO_ANSWER, ask_each
from trmq.common import client_times
from trmq.errors import RemoteRefused, TrmqError
from trmq.host import Address
from trmq.remoting import RemotingClient
from trmq.runtime.signals import Signal
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.roster import PROXY_GROUPS

from .directory import Directory
from .ports import assign, numbers_by_name, recorded_numbers

log = logging.getLogger("trmq.relay")

COMPARE_S = 5.0
"""How often the records are read. An operator may have changed one."""
SETTLE_S = 0.05
"""A new number is used only after it was read back this much later. Another proxy may have given it to another group at the same time."""
AWAIT_RECORD_S = 0.5
"""How often the records are read while a group has no number, because this proxy may not record one."""
OLD_ROUTES_S = 2 * client_times.NEXT_ROUTE_S
"""No client has an older route, even if it has missed a poll."""
HELD_BACK = (
    "broker group %s has no ports at this proxy yet, "
    "because clients may still look for %s at number %d (a group's number selects its ports): "
    "wait until %s has had other ports for a while, or give %s an unused number"
)


class Numbering:
    """Gives each broker group the number that decides its ports, in agreement with the other proxies.

    `apply` is called after each change of `numbers`. `run` must be running.
    """

    def __init__(self, remoting: RemotingClient, names: NameServers, directory: Directory, apply: Callable[[], Awaitable[None]]) -> None:
        self.numbers: dict[str, int] = {}
        """The numbers that this proxy uses now, by broker group."""
        self._remoting = remoting
        self._names = names
        self._directory = directory
        self._apply = apply
        self._due = Signal()
        self._servers: set[Address] = set()
        self._refusing: set[Address] = set()
        """The name servers whose last write has failed with another refusal than NO_PERMISSION. Each is logged once."""
        self._forbidding: set[Address] = set()
        """The name servers that take no record from this proxy. They are not asked again until they return from an outage."""
        self._unrecorded: set[str] = set()
        """The groups whose number comes only from their name."""
        self._given_up: dict[int, tuple[str, float]] = {}
        """The former numbers of such groups, each with its group, and the time until which no other group may have it."""
        self._held: set[str] = set()
        """The groups that wait for such a number."""
        self._unnumbered: set[str] = set()
        """The groups that wait for another proxy's record."""

    def notice_changes(self) -> None:
        """Compare at once if a group is new, or if a name server has returned: it may have lost its records."""
        directory = self._directory
        if not (directory.groups.keys() <= self.numbers.keys() and directory.servers <= self._servers):
            self._due.set()
        self._servers = set(directory.servers)
        self._forbidding &= self._servers

    async def run(self) -> None:
        while True:
            with trio.move_on_after(AWAIT_RECORD_S if self._unnumbered else COMPARE_S):
                await self._due.wait()
            if await self._compare():
                self._due.set()
            await trio.sleep(SETTLE_S)

    async def _compare(self) -> bool:
        """Read the records of all name servers, update `numbers`, and write the missing records.

        Returns whether to compare again at once.
        """
        records, _ = await ask_each(await self._names.present(), self._read, patience=SOON)
        recorded = recorded_numbers(records.values())
        wanted = assign(self._directory.groups, recorded, self.numbers)
        only_reads = bool(records) and records.keys() <= self._forbidding
        by_name = numbers_by_name(self._directory.groups) if only_reads else {}
        # A new number is not used until it has been read back. A proxy that may not write also uses the number that a name gives.
        settled = {
            name: number for name, number in wanted.items() if number in (recorded.get(name), self.numbers.get(name), by_name.get(name))
        }
        settled = self._without_reused(settled)
        self._unrecorded = {name for name in settled if name not in recorded and (only_reads or name in self._unrecorded)}
        if settled != self.numbers:
            self.numbers = settled
            await self._apply()
        self._note_unnumbered(wanted.keys() - settled.keys() - recorded.keys() if only_reads else set())
        return await self._record({server: record for server, record in records.items() if server not in self._forbidding}, wanted)

    def _without_reused(self, settled: Mapping[str, int]) -> dict[str, int]:
        """Leave out the groups whose number this proxy has used for another group, as long as a client may have such a route.

        For example, this proxy served `shop-a` by the number of that name. Then another proxy recorded the same number for `orders-a`."""
        now = trio.current_time()
        for name in self._unrecorded:
            if settled.get(name) != self.numbers[name]:
                self._given_up[self.numbers[name]] = name, now + OLD_ROUTES_S
        for number, (name, _) in self._given_up.items():
            if name in self._directory.groups and name not in self.numbers:  # lookups fail, so clients keep the old route
                self._given_up[number] = name, now + OLD_ROUTES_S
        self._given_up = {number: (name, until) for number, (name, until) in self._given_up.items() if now < until}
        held = {name: number for name, number in settled.items() if number in self._given_up and self._given_up[number][0] != name}
        for name in sorted(held.keys() - self._held):
            former = self._given_up[held[name]][0]
            log.warning(HELD_BACK, name, former, held[name], former, name)
        self._held = set(held)
        return {name: number for name, number in settled.items() if name not in held}

    async def _record(self, records: Mapping[Address, Mapping[str, str]], wanted: Mapping[str, int]) -> bool:
        """Write the numbers that these name servers lack. Returns whether one has taken them, or has forbidden it."""
        behind = {server: record for server, record in records.items() if any(record.get(name) != str(wanted[name]) for name in wanted)}
        written, failures = await ask_each(behind, partial(self._write, behind, wanted))
        forbidding = {server for server, error in failures.items() if _is_forbidden(error)}
        self._forbidding |= forbidding
        refusals = {server: error for server, error in failures.items() if server not in forbidding and not isinstance(error, NO_ANSWER)}
        for server in refusals.keys() - self._refusing:
            log.warning(
                "name server %s:%d does not record the groups' ports in its KV configuration: %s; the proxy keeps trying",
                *server,
                refusals[server],
            )
        self._refusing = set(refusals)
        return bool(written or forbidding)

    def _note_unnumbered(self, groups: set[str]) -> None:
        """Set the groups that wait for another proxy's record, and warn of each new one."""
        for name in sorted(groups - self._unnumbered):
            log.warning(
                "broker group %s has no ports at this proxy yet, because the name servers check users and this proxy may not "
                "record the group's number, which selects its ports: run one proxy with "
                "innerClientAuthenticationCredentials, or give the group a free number with `mqadmin updateKvConfig -s %s -k %s -v NUMBER`",
                name,
                PROXY_GROUPS,
                name,
            )
        self._unnumbered = groups

    async def _read(self, server: Address) -> Mapping[str, str]:
        """Fetch one name server's records: the number of each group, as text."""
        try:
            answer = await call(
                self._remoting,
                address=server,
                code=RequestCode.GET_KVLIST_BY_NAMESPACE,
                fields={"namespace": PROXY_GROUPS},
                body=b"",
                timeout=API_TIMEOUT,
            )
        except RemoteRefused as error:
            if error.code != ResponseCode.QUERY_NOT_FOUND:
                raise
            return {}
        return decode_body(answer.body, KVTable).table

    async def _write(self, records: Mapping[Address, Mapping[str, str]], wanted: Mapping[str, int], server: Address) -> None:
        for name, number in wanted.items():
            if records[server].get(name) != str(number):
                fields = {"namespace": PROXY_GROUPS, "key": name, "value": str(number)}
                await call(self._remoting, address=server, code=RequestCode.PUT_KV_CONFIG, fields=fields, body=b"", timeout=API_TIMEOUT)


def _is_forbidden(error: TrmqError) -> bool:
    return isinstance(error, RemoteRefused) and error.code == ResponseCode.NO_PERMISSION
