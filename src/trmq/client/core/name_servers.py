"""`NameServers`: sends a client's requests to the name server that answered last, and to the others when that one fails.

A host name stands for every name server behind it. A request looks the names up again if the last lookup is old.

Name servers do not talk to each other, so their answers may differ. A change goes to all of them, and `roster` merges what all know. An
answer is *stale* if it lists a broker group's brokers from before a forced switch (`Generations`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from trmq.errors import ConfigError, ConnectionLost, RemoteRefused, RequestTimeout, TrmqError
from trmq.host import Address, Host
from trmq.message import AUTO_CREATE_TOPIC
from trmq.remoting import RemotingClient
from trmq.remoting.lookup import LOOK_AGAIN_S, ServerNames, has_names
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import WITH_DOWN, WITH_SILENT, BrokerData, KVTable, ProxiedClusterInfo, TopicRouteData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.frame import GRPC_PORT
from trmq.wire.headers.route import CHECKS_USERS, TELL_NEW_MASTERS
from trmq.wire.roster import DRAINED, RETIRED, ROSTER, RosterEntry, retirement

from .calls import API_TIMEOUT, call
from .generations import Generations
from .parallel import NO_ANSWER, ask_each, ask_first
from .roster import Listing, Roster, known_groups
from .routes import without_groups
from .unsupported import OnlyApacheProxy, is_of_apache_proxy

logger = logging.getLogger("trmq.client")

REMEDY = "; check the host and the port (9876 unless it was changed), and that a name server runs there: `trmq serve` starts one"
NOT_GRPC = (
    "is a gRPC port, and this client speaks the remoting protocol: give the name server's address (port 9876 unless it was changed), "
    "or the remoting port of the proxy (8080 at Apache's)"
)
HEAD_START = 0.5
"""If a name server has not answered after this many seconds, the next one is asked too."""
RECENT_S = 1.0
"""Seconds for which `recent_roster` reuses a roster."""
LATE_FOR_S = 30.0
"""With two sites: for this long, `roster` does not wait again for a name server that was late, unless it shows a sign of life."""
NO_NAME_SERVER = "no name server answers"
CANNOT_TELL = NO_NAME_SERVER, "name server not ready"
"""The first words of two refusals that have no code of their own: the proxy's, and that of Apache's name server just after its start."""


class NameServers:
    """The name servers of one client, and the queries for routes and for the roster.

    `first` is the index of the address to begin with. `has_routes()` says whether the client can go on without a name server.
    """

    def __init__(
        self, host: Host, remoting: RemotingClient, addresses: Sequence[Address], first: int, has_routes: Callable[[], bool]
    ) -> None:
        self.addresses = list(addresses)
        self.may_be_several = len(addresses) > 1 or has_names(addresses)
        self.generations = Generations()
        self.knows_sites = False
        """An answer has shown a standby or a forced switch."""
        self.behind_apache_proxy = False
        """The latest route came from Apache's proxy."""
        self.on_generation: Callable[[str], None] = lambda name: None
        """Called with a broker group, when an answer first tells of its forced switch."""
        self._late: dict[Address, tuple[float, int | None]] = {}
        """Name server that `roster` has stopped waiting for -> since when, and the value of `_heard` at that time."""
        self._given = tuple(addresses)
        """The addresses as the user gave them. `addresses` has the result of the last lookup."""
        self._former: set[Address] = set()
        """The addresses before the last lookup, and older ones that were still connected then."""
        self._host = host
        self._names = ServerNames(host)
        self._look_at = -math.inf if has_names(addresses) else math.inf
        """When the next lookup is due. Never, if all given addresses are IP addresses."""
        self._looking = trio.Lock()
        self._remoting = remoting
        self._current = addresses[first]
        """The name server that is asked first."""
        self._has_routes = has_routes
        self._silent = False
        """The warning that no name server answers was logged, and none has answered `ask` since."""
        self._pinned: Roster | None = None
        """The fixed result of `roster` inside `one_roster`."""
        self._recent: Roster | None = None
        self._recent_until = -math.inf
        self._reading_recent = trio.Lock()

    def text(self, separator: str) -> str:
        """The given addresses as text, for error messages."""
        return separator.join(f"{ip}:{port}" for ip, port in self._given)

    def __contains__(self, address: Address) -> bool:
        """Whether this is a name server's address. One that a lookup has dropped counts too, while a connection to it may be open."""
        return address in self.addresses or address in self._former or address in self._given

    def has_host(self, name: str) -> bool:
        """Whether the user has given this host as a name server's."""
        return any(name == host for host, _ in self._given)

    async def _look_up(self) -> None:
        """Resolve the host names again, if that is due. If another task is doing so, wait for its result."""
        if trio.current_time() < self._look_at and not self._looking.locked():
            return
        async with self._looking:
            if trio.current_time() < self._look_at:
                return
            self._look_at = trio.current_time() + LOOK_AGAIN_S  # also if the caller gives up
            await self._names.look_up(self._given)
            self._former = {*self.addresses, *filter(self._remoting.connected, self._former)}
            self.addresses = self._names.servers(self._given)
            self.generations.keep_only(self.addresses)
            if self._current not in self.addresses:
                self._current = self._host.random.choice(self.addresses)

    async def present(self) -> list[Address]:
        """The name servers that the host names stand for now."""
        await self._look_up()
        return self.addresses

    async def ask(self, code: int, fields: Mapping[str, str] | None = None, body: bytes = b"", *, timeout: float = API_TIMEOUT) -> Command:
        """Ask the name servers in turn, beginning with the current one, and return the first answer.

        Raises `RemoteRefused`, `ConfigError` for a broker's address, or `ConnectionLost` without an answer.
        """
        await self._look_up()
        first = self._place()
        order = self.addresses[first:] + self.addresses[:first]
        try:
            self._current, answer = await ask_first(
                order, lambda address: self._ask_one(address, code, fields, body, timeout), head_start=HEAD_START
            )
        except NO_ANSWER as error:
            if self._remoting.closed:
                raise
            raise self._no_answer(error) from error
        if self._silent:
            self._silent = False
            logger.warning("name server %s:%d answers again", *self._current)
        return answer

    def note(self, server: Address, groups: Collection[BrokerData]) -> None:
        """Record the generations in an answer of `server`, and call `on_generation` for each group whose generation has risen."""
        self.knows_sites = self.knows_sites or any(group.has_sites for group in groups)
        risen = self.generations.note(server, groups)
        # The current name server has not told of a forced switch that this one knows, so its routes may be stale.
        if self.generations.knows_more(server, self._current):
            self._current = server
        for name in risen:
            self.on_generation(name)

    def _heard(self, address: Address) -> int | None:
        """The traffic counter of the connection to this name server, or None without one. A change is a sign of life."""
        conn = self._remoting.connected(address)
        return None if conn is None else conn.heard

    def _place(self) -> int:
        return self.addresses.index(self._current) if self._current in self.addresses else 0

    def _no_answer(self, error: TrmqError) -> ConnectionLost:
        """Return the error for a request that no name server has answered. Also make a new lookup due, and warn once."""
        names = self.text(", ")
        if has_names(self._given):  # they may have moved
            self._look_at = -math.inf
        if self._has_routes() and not self._silent:  # without routes the caller fails, and its error says enough
            self._silent = True
            logger.warning("no name server answers (%s); continuing with the routes known so far: %s", names, error)
        return ConnectionLost(f"{NO_NAME_SERVER} ({names}): {error}{REMEDY}", definite=True)

    async def _ask_one(self, address: Address, code: int, fields: Mapping[str, str] | None, body: bytes, timeout: float) -> Command:
        """Ask one name server. Raises like `call`, and `ConfigError` or `OnlyApacheProxy` if the address is of another kind of server.

        A refusal in `CANNOT_TELL` becomes `ConnectionLost`, so that the caller asks the next name server.
        """
        known = self._remoting.connected(address)
        heard = 0 if known is None else known.heard
        try:
            return await call(self._remoting, address, code, fields, body, timeout)
        except RequestTimeout:
            if known is not None and known.heard == heard and known is self._remoting.connected(address):
                self._remoting.abandon(address)  # its machine is gone, and the host name may point to a new one
            raise
        except ConnectionLost as error:
            if not str(error).endswith(GRPC_PORT):
                raise
            raise ConfigError(f"{address[0]}:{address[1]} {NOT_GRPC}") from error
        except RemoteRefused as error:
            where = f"{address[0]}:{address[1]}"
            remark = error.remark or ""
            if remark.startswith(CANNOT_TELL):  # another one may know, or this one later
                raise ConnectionLost(f"{where} says: {remark.removesuffix(REMEDY)}", definite=True) from error
            if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise
            if code != RequestCode.GET_ROUTEINFO_BY_TOPIC and await self.is_apache_proxy(address, timeout):
                raise OnlyApacheProxy(where) from error
            raise ConfigError(
                f"{where} is a broker, not a name server: give the name server's address (port 9876 unless it was changed)"
            ) from error

    async def is_apache_proxy(self, address: Address, timeout: float) -> bool:
        """Whether a server that has refused a request for name servers is Apache's proxy. Raises `ConnectionLost`, `RequestTimeout`."""
        fields = {"topic": AUTO_CREATE_TOPIC}
        return is_of_apache_proxy(await self._remoting.request(address, RequestCode.GET_ROUTEINFO_BY_TOPIC, fields, timeout=timeout))

    async def ask_all(self, code: int, fields: Mapping[str, str] | None = None) -> None:
        """Ask every name server, because they do not talk to each other. Raises the first failure."""
        await self._look_up()
        _, failures = await ask_each(self.addresses, lambda address: call(self._remoting, address, code, fields, b"", API_TIMEOUT))
        for error in failures.values():
            raise error

    async def require_right_to_change(self) -> None:
        """Raise `ConfigError` if the name servers would refuse a change by this user.

        This is for a command whose last step changes the name servers.
        """
        try:
            await self.ask(RequestCode.GET_KV_CONFIG, {"namespace": "TRMQ", "key": "none"})  # it needs the same right, and changes nothing
        except RemoteRefused as error:
            if error.code == ResponseCode.NO_PERMISSION:
                raise ConfigError(f"nothing was changed, because this command also changes the name servers: {error.remark}") from None

    async def _entries(self, address: Address) -> dict[str, RosterEntry]:
        """The roster's entries at one name server, by broker group."""
        try:
            answer = await self._ask_one(address, RequestCode.GET_KVLIST_BY_NAMESPACE, {"namespace": ROSTER}, b"", API_TIMEOUT)
        except RemoteRefused as error:
            if error.code != ResponseCode.QUERY_NOT_FOUND:
                raise
            return {}
        return {name: RosterEntry.decode(text) for name, text in decode_body(answer.body, KVTable).table.items()}

    async def _listing(self, address: Address, *, with_entries: bool = True, with_silent: bool = False) -> Listing:
        """Ask one name server for its broker groups: the registered ones, and those in its roster.

        The roster is read first. Else a group that starts between the two requests would seem to be down.
        """
        entries = await self._entries(address) if with_entries else {}
        fields = {WITH_DOWN: "true"} | ({WITH_SILENT: "true"} if with_silent else {})
        answer = await self._ask_one(address, RequestCode.GET_BROKER_CLUSTER_INFO, fields, b"", API_TIMEOUT)
        cluster = decode_body(answer.body, ProxiedClusterInfo)
        self.note(address, cluster.broker_addr_table.values())
        enrolled = {name: BrokerData(name, {}, entry.cluster) for name, entry in entries.items()}
        groups = enrolled | cluster.broker_addr_table
        for name, entry in entries.items():
            # A move from Apache ends by stopping its drained brokers. They are in the roster only because `enrol` has added them. So
            # they are left out, and the operator need not retire them.
            is_only_enrolled = entry == RosterEntry(entry.cluster)
            if is_only_enrolled and not groups[name].broker_addrs and await self._is_drained(address, name):
                del groups[name]
        return Listing(address, groups, entries, cluster.proxy, checks_users=CHECKS_USERS in answer.ext)

    async def _is_drained(self, address: Address, name: str) -> bool:
        try:
            await self._ask_one(address, RequestCode.GET_KV_CONFIG, {"namespace": DRAINED, "key": name}, b"", API_TIMEOUT)
        except RemoteRefused:
            return False
        return True

    async def roster(self, *, with_entries: bool = True) -> Roster:
        """All broker groups, also those that are down. Raises like `ask`.

        Every name server is asked, because one may have lost its disk. After the first answer, the others have `HEAD_START` seconds.
        Without the entries, which are large, the result may lack groups that are down.
        """
        if self._pinned is not None:
            return self._pinned
        listings: dict[Address, Listing] = {}
        failures: dict[Address, TrmqError] = {}

        async def one(address: Address) -> None:
            try:
                listings[address] = await self._listing(address, with_entries=with_entries)
            except TrmqError as error:
                failures[address] = error
            if listings and (missing := {*self.addresses} - {*listings, *failures}):
                # With two sites, the name servers of one site may all be down. If they were late before, do not wait for them each time.
                patience = 0 if self.knows_sites and missing <= late.keys() else HEAD_START
                waiting.deadline = min(waiting.deadline, trio.current_time() + patience)

        await self._look_up()
        now = trio.current_time()
        late = {at: (since, heard) for at, (since, heard) in self._late.items() if now < since + LATE_FOR_S and heard == self._heard(at)}
        with trio.CancelScope() as waiting:
            await ask_each(self.addresses, one)
        self._late = {at: late.get(at) or (now, self._heard(at)) for at in self.addresses if at not in listings and at not in failures}
        if not listings:
            error = next(iter(failures.values()))
            raise self._no_answer(error) if isinstance(error, NO_ANSWER) and not self._remoting.closed else error
        return Roster([listings[address] for address in sorted(listings, key=lambda address: address != self._current)])

    async def recent_roster(self) -> Roster:
        """A roster with the present masters, and with entries that are at most `RECENT_S` old.

        The entries are cached because they are large, and an application may ask for a missing topic in a loop.
        """
        masters = (await self.roster(with_entries=False)).with_master()
        async with self._reading_recent:
            if self._recent is None or trio.current_time() >= self._recent_until or self._recent.with_master() != masters:
                self._recent = await self.roster()
                self._recent_until = trio.current_time() + RECENT_S
            return self._recent

    @asynccontextmanager
    async def one_roster(self) -> AsyncIterator[None]:
        """Read the roster once, and let `roster` return it throughout the block.

        This is for a short command that owns the client: all its steps see the same broker groups.
        """
        self._pinned = await self.roster()
        try:
            yield
        finally:
            self._pinned = None

    async def enrol(self, roster: Roster) -> None:
        """Add a roster entry for each running broker group, at each name server that lists the group without one.

        Nobody else enters Apache's brokers at Apache's name servers. A failure is ignored, because the next change tries again.
        """

        async def put(place: tuple[Address, str]) -> None:
            address, name = place
            fields = {"namespace": ROSTER, "key": name, "value": RosterEntry(roster.groups[name].cluster).encode()}
            await self._ask_one(address, RequestCode.PUT_KV_CONFIG, fields, b"", API_TIMEOUT)

        await ask_each(roster.without_entry(), put, patience=HEAD_START)

    async def was_retired(self, name: str) -> bool:
        try:
            await self.ask(RequestCode.GET_KV_CONFIG, {"namespace": RETIRED, "key": name})
        except RemoteRefused:
            return False
        return True

    async def listings(self) -> tuple[list[Listing], dict[str, str]]:
        """Wait for every name server. Returns what each knows, and the errors by address."""
        await self._look_up()
        answers, failures = await ask_each(self.addresses, lambda address: self._listing(address, with_silent=True))
        behind_proxies = {at: error for one in answers.values() if one.proxy for at, error in one.proxy.silent_name_servers.items()}
        return list(answers.values()), behind_proxies | {f"{ip}:{port}": str(error) for (ip, port), error in failures.items()}

    async def groups(self) -> tuple[dict[str, BrokerData], dict[str, str]]:
        """For monitoring: wait for every name server. Returns the broker groups by name, and the errors by address. A group has no
        addresses if no name server lists a broker of it."""
        listings, errors = await self.listings()
        return known_groups(listings), errors

    async def forget(self, group: BrokerData) -> None:
        """Let every name server forget a group that is down. Raises the first failure."""
        for code, fields in retirement(group.broker_name, group.cluster):
            await self.ask_all(code, fields)

    async def route_data(self, topic: str) -> TopicRouteData:
        """The route of a topic. A restarted name server knows few topics, so "no such topic" counts only if no other one knows it.

        If all routes are stale, their stale groups get the newest known brokers, or else are left out. If no group remains, this
        raises `ConnectionLost`."""
        code = RequestCode.GET_ROUTEINFO_BY_TOPIC
        fields = {"topic": topic, "acceptStandardJsonOnly": "true", TELL_NEW_MASTERS: "true"}
        try:
            answer = await self.ask(code, fields)
        except RemoteRefused as error:
            if error.code != ResponseCode.TOPIC_NOT_EXIST or len(self.addresses) == 1:
                raise
            if (other := await self._best_route(fields)) is None:
                raise
            return other
        self.behind_apache_proxy = is_of_apache_proxy(answer)
        route = decode_body(answer.body, TopicRouteData)
        self.note(self._current, route.broker_datas)
        if not (stale := self.generations.stale(route.broker_datas)):
            return route
        # The answer has brokers from before a forced switch, which may still acknowledge sends. Another name server may know the new ones.
        if (other := await self._best_route(fields)) is not None:
            return other
        route.broker_datas = [self.generations.renewed(group) for group in route.broker_datas]
        if (rest := without_groups(route, self.generations.stale(route.broker_datas))).broker_datas:
            return rest
        problem = (
            f"{NO_NAME_SERVER} with the current brokers of {min(stale)}, only with those from before its forced switch to other voters"
        )
        remedy = "check the name servers of the new voters, or restart this client and its proxy if those voters are gone for good"
        raise ConnectionLost(f"{problem}: {remedy}", definite=True)

    async def _best_route(self, fields: Mapping[str, str]) -> TopicRouteData | None:
        """Ask every name server. Returns the first route that is not stale."""

        async def one(address: Address) -> TopicRouteData:
            answer = await self._ask_one(address, RequestCode.GET_ROUTEINFO_BY_TOPIC, fields, b"", API_TIMEOUT)
            route = decode_body(answer.body, TopicRouteData)
            self.note(address, route.broker_datas)
            return route

        routes, _ = await ask_each(self.addresses, one, patience=HEAD_START)
        for address, route in routes.items():
            if not self.generations.stale(route.broker_datas):
                self._current = address
                return route
        return None

    async def ask_for_notices(self, servers: Sequence[Address]) -> Collection[Address]:
        """Ask these name servers to announce new masters to this client. Returns those that have not answered.

        It also reads their generations, because the name server in use may have missed a forced switch.
        """
        code = RequestCode.GET_ROUTEINFO_BY_TOPIC
        fields = {"topic": AUTO_CREATE_TOPIC, TELL_NEW_MASTERS: "true"}

        async def one(address: Address) -> None:
            with suppress(RemoteRefused):  # the route is not needed
                await self._ask_one(address, code, fields, b"", API_TIMEOUT)
            await self._listing(address, with_entries=False)

        _, failures = await ask_each(servers, one)
        return [address for address, error in failures.items() if isinstance(error, NO_ANSWER)]

    def prefer(self, address: Address) -> None:
        """Ask this name server first from now on."""
        self._current = address

    def disconnected(self, address: Address) -> None:
        """Go to the next name server if the connection to the current one has ended.

        That server may have restarted, and some brokers register with it again only after half a minute.
        """
        if address == self._current:
            self._current = self.addresses[(self._place() + 1) % len(self.addresses)]
