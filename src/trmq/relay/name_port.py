"""`NamePort`: the proxy's port that clients use as their name server.

It passes each request on to the real name servers, and replaces the brokers' addresses in the answers by the proxy's.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial

from trmq.client.core.calls import API_TIMEOUT, call
from trmq.client.core.name_servers import HEAD_START, NameServers
from trmq.client.core.parallel import ask_each, ask_first
from trmq.common import client_times
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.host import Address, WouldBlock, address_text
from trmq.remoting import Answer, Connection, Job, RemotingClient, Service
from trmq.route.access import is_public
from trmq.route.answers import encode_route
from trmq.route.master_notices import MasterNotices
from trmq.route.views import keep_zone
from trmq.tls.accepting import Accepted
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.route import (
    WITH_DOWN,
    WITH_PROXIES,
    WITH_SILENT,
    BrokerMemberGroup,
    ClusterInfo,
    ProxiedClusterInfo,
    ProxyFacts,
    TopicList,
)
from trmq.wire.codes import VERSION_STANDARD_JSON, RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.route import CHECKS_USERS, TELL_NEW_MASTERS, VIA_PROXY, GetRouteInfo

from .routes import Served, any_master, cluster_for_client, members_for_client, route_for_client
from .signed_requests import SignedRequests
from .stand_ins import StandIns

READS = (
    RequestCode.GET_KV_CONFIG,
    RequestCode.GET_KVLIST_BY_NAMESPACE,
    RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
    RequestCode.GET_TOPICS_BY_CLUSTER,
    RequestCode.GET_UNIT_TOPIC_LIST,
    RequestCode.GET_HAS_UNIT_SUB_TOPIC_LIST,
    RequestCode.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST,
    RequestCode.GET_NAMESRV_CONFIG,
)
"""Any name server answers these, and the answers have no addresses."""
CHANGES = (
    RequestCode.PUT_KV_CONFIG,
    RequestCode.DELETE_KV_CONFIG,
    RequestCode.REGISTER_TOPIC_IN_NAMESRV,
    RequestCode.DELETE_TOPIC_IN_NAMESRV,
    RequestCode.WIPE_WRITE_PERM_OF_BROKER,
    RequestCode.ADD_WRITE_PERM_OF_BROKER,
    RequestCode.UNREGISTER_BROKER,
    RequestCode.UPDATE_NAMESRV_CONFIG,
)
"""A tool sends these to each name server that it knows. It knows only the proxy, so the proxy sends them to all."""
OF_BROKERS = frozenset({RequestCode.REGISTER_BROKER, RequestCode.QUERY_DATA_VERSION, RequestCode.BROKER_HEARTBEAT})
"""Only brokers send these. The proxy refuses them."""
NOT_FOR_BROKERS = "this is the port of `trmq proxy`, which serves only clients: give the broker the addresses of the name servers"
OWN_ADDRESS = "this proxy has its own address among its name servers: give only the name servers to --namesrv"
SILENT_S = client_times.TIMEOUT_S - client_times.WORK_MARGIN_S
"""A name server counts as silent after this time. The client waits a second longer."""

Handler = Callable[[Connection, Command], Awaitable[bytes]]
ServedGroups = Callable[[Address, Collection[str]], Awaitable[Mapping[str, Served]]]
"""Takes the address that a client has dialled, and names of broker groups. Returns those that have ports at the proxy, by name."""


class NamePort(Service):
    """Answers the requests for a name server. `remoting` has the connections for the clients' lookups, which the proxy never signs.

    `is_spread(dialled)` says whether the routes for that address name several proxies. Only such routes change with a master, so only their
    clients get notices of new masters.
    """

    def __init__(
        self,
        remoting: RemotingClient,
        names: NameServers,
        served: ServedGroups,
        config: BrokerConfig,
        stand_ins: StandIns,
        is_spread: Callable[[Address], bool],
        signed: SignedRequests,
    ) -> None:
        self._signed = signed
        self.notices = MasterNotices({})
        self._is_spread = is_spread
        self._connections: dict[Connection, None] = {}
        self._stand_ins = stand_ins
        self._passes_tls = not config.remoting_tls_ends_at_proxy
        self._remoting = remoting
        self._names = names
        self._served = served
        self._body_bytes_max = config.request_body_bytes_max
        self._jobs_max = config.requests_in_flight_max
        self._handlers: dict[int, Handler] = {
            **dict.fromkeys(READS, self._ask_one),
            RequestCode.GET_ROUTEINFO_BY_TOPIC: self._route,
            RequestCode.GET_BROKER_CLUSTER_INFO: self._cluster,
            RequestCode.GET_BROKER_MEMBER_GROUP: self._members,
            RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NS: self._system_topics,
        }

    def handle(self, conn: Connection, command: Command) -> Answer:
        """Check a request, and return the job that asks the name servers. Raises `RemoteProtocolError` to refuse it."""
        # The proxy is configured as its own name server. It would pass each request on to itself, without end.
        if conn.local in self._names.addresses:
            raise RemoteProtocolError(OWN_ADDRESS, ResponseCode.NO_PERMISSION)
        if command.code in OF_BROKERS:
            raise RemoteProtocolError(NOT_FOR_BROKERS, ResponseCode.NO_PERMISSION)
        # trmq's client signs with a nonce of its connection. The proxy checks such signatures itself (see `SignedRequests`).
        if command.code == RequestCode.TRMQ_NONCE and self._signed.knows_users:
            return self._signed.users.tell_nonce(conn, command)
        if command.code not in self._handlers and command.code not in CHANGES:
            raise RemoteProtocolError(f" request type {command.code} not supported", ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        if len(command.body) > self._body_bytes_max:
            remark = f"the body has {len(command.body)} bytes, and may have at most {self._body_bytes_max} (requestBodyBytesMax)"
            raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
        # An application that starts may ask for hundreds of routes. A name server refuses none of them, so here they wait.
        if len(conn.jobs) >= self._jobs_max:
            raise WouldBlock(partial(conn.jobs.fewer_than, self._jobs_max))
        if command.code in CHANGES:
            return self._signed.job(conn, command, self._ask_all)
        if command.code in READS and not is_public(command):
            return self._signed.job(conn, command, self._ask_for_configuration)
        return Job(partial(self._handlers[command.code], conn, command))

    async def _route(self, conn: Connection, command: Command) -> bytes:
        """Answer with a topic's route, in which the proxy's addresses replace the brokers'. Groups without a port are left out."""
        header = command.header(GetRouteInfo)
        if TELL_NEW_MASTERS in command.ext and self._is_spread(conn.local) and not conn.closed:
            self.notices.clients[conn] = None
        route = await self._names.route_data(header.topic)
        if header.zone_mode and header.zone_name:
            route = keep_zone(route, header.zone_name)
        served = await self._served(conn.local, [group.broker_name for group in route.broker_datas if group.broker_addrs])
        if not served:
            raise RemoteProtocolError(f"the proxy has no port for a broker of the topic {header.topic}; the proxy's log says why")
        # This client uses TLS, which will pass through to the brokers and hide its pops. So its route may name a slave as the master only
        # if that slave is trmq's (see `StandIns`).
        if self._passes_tls and isinstance(conn.stream, Accepted) and conn.stream.tls is not None:
            served = await self._stand_ins.checked(served)
        standard = bool(header.accept_standard_json_only) or _reads_standard_json(command)
        return _ok(command, encode_route(route_for_client(route, served), quoted_keys=standard))

    async def _cluster(self, conn: Connection, command: Command) -> bytes:
        """Answer with the cluster's broker groups, at the proxy's addresses. trmq's tools can also ask for the `ProxyFacts`."""
        # With WITH_PROXIES, the request would be the poll by which a proxy enters itself at a name server.
        fields = {name: value for name, value in command.ext.items() if name != WITH_PROXIES}
        answer = await self._names.ask(command.code, fields)
        cluster = decode_body(answer.body, ClusterInfo)
        served = await self._served(conn.local, [name for name, group in cluster.broker_addr_table.items() if group.broker_addrs])
        shown = cluster_for_client(cluster, served)
        if WITH_DOWN in command.ext:
            silent = await self._silent_name_servers() if WITH_SILENT in command.ext else {}
            facts = ProxyFacts(_own_addresses(shown, cluster), silent)
            shown = ProxiedClusterInfo(shown.broker_addr_table, shown.cluster_addr_table, facts)
        told = {CHECKS_USERS: answer.ext[CHECKS_USERS]} if CHECKS_USERS in answer.ext else None
        return encode_response(command, ResponseCode.SUCCESS, told, body=encode_body(shown, quoted_keys=_reads_standard_json(command)))

    async def _silent_name_servers(self) -> dict[str, str]:
        """Ask each name server, and return the errors of those that fail to answer, by address."""

        async def ask(server: Address) -> Command:
            return await call(
                self._remoting, address=server, code=RequestCode.GET_BROKER_CLUSTER_INFO, fields=None, body=b"", timeout=SILENT_S
            )

        _, failures = await ask_each(await self._names.present(), ask)
        return {address_text(*server): str(error) for server, error in failures.items()}

    async def _members(self, conn: Connection, command: Command) -> bytes:
        """Answer with the brokers of one group, at the proxy's addresses."""
        found = decode_body((await self._names.ask(command.code, command.ext)).body, BrokerMemberGroup)
        if (group := found.broker_member_group) is not None and group.broker_addrs:
            served = await self._served(conn.local, [group.broker_name])
            group.broker_addrs = members_for_client(group.broker_name, group.broker_addrs, served)
        return _ok(command, encode_body(found, quoted_keys=_reads_standard_json(command)))

    async def _system_topics(self, conn: Connection, command: Command) -> bytes:
        """Answer with the system topics, and with the proxy's address of any master.

        The client asks the broker at that address for further system topics. The name server's list has the names of the groups.
        """
        topics = decode_body((await self._names.ask(command.code, command.ext)).body, TopicList)
        cluster = decode_body((await self._names.ask(RequestCode.GET_BROKER_CLUSTER_INFO)).body, ClusterInfo)
        topics.broker_addr = any_master(await self._served(conn.local, cluster.broker_addr_table))
        return _ok(command, encode_body(topics))

    async def _ask_one(self, conn: Connection, command: Command) -> bytes:
        return _passed_on(command, await self._names.ask(command.code, command.ext, command.body))

    async def _ask_for_configuration(self, pool: RemotingClient, command: Command) -> bytes:
        """Pass on a read that may need a user, over the connections of `pool`. The first name server's answer that arrives counts."""

        async def ask(server: Address) -> Command:
            return await call(remoting=pool, address=server, code=command.code, fields=command.ext, body=command.body, timeout=API_TIMEOUT)

        _, answer = await ask_first(await self._names.present(), ask, head_start=HEAD_START)
        return _passed_on(command, answer)

    async def _ask_all(self, pool: RemotingClient, command: Command) -> bytes:
        """Pass a change on to all name servers, over the connections of `pool`.

        If one fails, its error is raised, although the others may have made the change.
        """

        async def ask(server: Address) -> Command:
            return await call(
                remoting=pool,
                address=server,
                code=command.code,
                fields={**command.ext, VIA_PROXY: ""},
                body=command.body,
                timeout=API_TIMEOUT,
            )

        answers, failures = await ask_each(await self._names.present(), ask)
        for error in failures.values():
            raise error
        return _passed_on(command, next(iter(answers.values())))

    def disconnect_all(self) -> None:
        """Close the clients' connections. A client with a list of addresses then asks the next one. Any other connects here again."""
        for conn in list(self._connections):
            conn.close_soon("the proxy is stopping")

    def opened(self, conn: Connection) -> None:
        conn.needs_user = not self._signed.nobody_checks()  # as at a name server, a lookup does not keep a place
        self._connections[conn] = None

    def closed(self, conn: Connection) -> None:
        self._connections.pop(conn, None)
        self.notices.clients.pop(conn, None)


def _own_addresses(shown: ClusterInfo, cluster: ClusterInfo) -> dict[str, str]:
    """Map each of the proxy's addresses in `shown` to the address that the same broker has in `cluster`."""
    return {
        address: cluster.broker_addr_table[name].broker_addrs[broker_id]
        for name, group in shown.broker_addr_table.items()
        for broker_id, address in group.broker_addrs.items()
    }


def _reads_standard_json(command: Command) -> bool:
    """Whether the client's version reads JSON in which numbers as keys are quoted."""
    return command.version >= VERSION_STANDARD_JSON


def _ok(command: Command, body: bytes) -> bytes:
    return encode_response(command, ResponseCode.SUCCESS, body=body)


def _passed_on(command: Command, answer: Command) -> bytes:
    """Encode a name server's `answer` as the answer to the client's `command`."""
    return encode_response(command, answer.code, answer.ext, remark=answer.remark, body=answer.body)
