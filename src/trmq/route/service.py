"""The name server: it serves the `Registry` over the remoting protocol, and runs the tasks that need a clock, a disk or connections.

Handlers are synchronous, so the tables need no lock. A route request is answered at once. Large requests run in steps, and other requests
are answered in between. Only four things wait: the write of a configuration file, a broker's check of a user, the notices to brokers and
clients, and the liveness watch, which sleeps until the next broker times out.

The name server stops when its disk fails at an operator's change. An invalid request gets an error answer, and its connection stays open.
With clusterAuthenticationEnabled, `access.py` says which requests need a user.

Source: `DefaultRequestProcessor`, `ClientRequestProcessor` of the name server, 5.4.0; ref:name-server#3 to #7.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Generator, Iterable, Mapping
from functools import partial

import trio

from trmq.config import NamesrvConfig
from trmq.errors import DiskFailed, RemoteProtocolError
from trmq.host import Address, Host
from trmq.remoting import Answer, Budget, Connection, Deferred, HandlerSteps, Job, Limits, serve_remoting, server_budget
from trmq.remoting.audit import Change, audited, fields_in, settings_in
from trmq.remoting.authenticator import checked_user
from trmq.remoting.configured_users import ConfiguredUsers
from trmq.remoting.meter import RequestMeter
from trmq.runtime.pacing import step_clock
from trmq.tls import server_host
from trmq.wire import fastjson
from trmq.wire.bodies import encode_in_steps
from trmq.wire.bodies.route import WITH_DOWN, WITH_PROXIES, ClusterAndProxies, TopicList
from trmq.wire.codes import VERSION_STANDARD_JSON, RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers import route as headers
from trmq.wire.roster import ROSTER
from trmq.wire.signature import PROCESS_TOKEN, SIGNATURE
from trmq.wire.visible_names import ALL_NAMES, VisibleNames

from .access import ADVICE, LISTS, is_public, is_report
from .answers import encode_route
from .broker_requests import BrokerRequests
from .broker_users import BrokerUsers
from .config_requests import ConfigRequests
from .kv import ORDER_TOPICS, KeyValues
from .lists import encode_list, only_visible
from .master_notices import MasterNotices
from .notifier import Notifier
from .proxies import ProxyTable
from .registry import Registry
from .settings import UPDATABLE
from .views import keep_zone
from .watch import LivenessWatch

log = logging.getLogger(__name__)

FAQ = "https://rocketmq.apache.org/docs/faq/"
AT_ONCE = frozenset({RequestCode.GET_ROUTEINFO_BY_TOPIC, RequestCode.BROKER_HEARTBEAT})
"""Requests that do not run in steps. They are frequent, and cheap at any table size."""
CHANGES: dict[int, tuple[str, ...]] = {
    RequestCode.PUT_KV_CONFIG: ("namespace", "key"),
    RequestCode.DELETE_KV_CONFIG: ("namespace", "key"),
    RequestCode.WIPE_WRITE_PERM_OF_BROKER: ("brokerName",),
    RequestCode.ADD_WRITE_PERM_OF_BROKER: ("brokerName",),
    RequestCode.DELETE_TOPIC_IN_NAMESRV: ("topic", "clusterName", "trmqBrokerName"),
}
"""Requests of operators, each with its fields for the audit log. A value of the KV table is left out, because it may be a secret."""


class NameServer:
    """One name server. `run` serves it, and the remoting server calls the methods of the `Service` protocol.

    `folder` holds its two files, relative to the disk's root. `origins` gives the source of each key of `config`, if known
    (`Loaded.origins`).
    """

    def __init__(self, host: Host, config: NamesrvConfig | None = None, folder: str = "", origins: Mapping[str, str] | None = None) -> None:
        self._host = host = server_host(host, config or NamesrvConfig())
        self.budget: Budget[Connection] | None = None
        """Set this to share one budget with other servers of the process."""
        self.meter: RequestMeter | None = None
        self.is_replaceable = False
        """Set this if the cluster has other name servers. A damaged file then does not prevent the start."""
        self.token = ""
        """Set this to show it in each answer to TRMQ_NONCE (`PROCESS_TOKEN`)."""
        self.registry: Registry = Registry(config or NamesrvConfig(), lambda topic: self.kv.get(ORDER_TOPICS, topic))
        self._configuration = ConfigRequests(host.disk, self.registry, folder, origins)
        self._notifier = Notifier(host)
        self._watch = LivenessWatch(self.registry, self._notifier.tell)
        self._masters = MasterNotices(self.registry.balancers)
        self._proxies = ProxyTable()
        self._brokers = BrokerRequests(
            self.registry, self._watch, self._notifier.tell, lambda: self.kv.body(ORDER_TOPICS), self._masters.tell, self._configuration
        )
        self._users = _accepted_users(host, self.config)
        self._broker_users = BrokerUsers(self.config)
        self._ready_at = -math.inf
        self._handlers = self._table()
        self._disk_error: DiskFailed | None = None
        self._disk_has_failed = trio.Event()

    @property
    def config(self) -> NamesrvConfig:
        return self.registry.config

    @property
    def kv(self) -> KeyValues:
        return self._configuration.kv

    @property
    def waits_for_brokers(self) -> bool:
        """Whether route requests get "not ready", because the server has just started and brokers may not have registered yet."""
        return self.config.need_wait_for_service and trio.current_time() < self._ready_at

    async def run(self, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. `task_status.started` gets the bound address. Raises `ConfigError` for a damaged file
        or a port in use, and `DiskFailed` when a configuration could not be written."""
        step_clock.set(self._host.step_clock)
        self._configuration.load(is_replaceable=self.is_replaceable)
        self._ready_at = trio.current_time() + self.config.wait_seconds_for_service
        limits = Limits.of(self.config)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch.run)
            nursery.start_soon(self._notifier.run)
            nursery.start_soon(self._masters.run)
            nursery.start_soon(self._configuration.save_roster)
            nursery.start_soon(self._end_with_the_disk)
            config = self.config
            budget = self.budget or server_budget(self._host, connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
            serve = partial(serve_remoting, meter=self.meter)
            address = await nursery.start(serve, self._host, self, (config.bind_address, config.listen_port), limits, budget)
            task_status.started(address)

    # ---------------------------------------------------------------------------------------- the `Service` protocol
    def handle(self, conn: Connection, command: Command) -> Answer:
        """Check the user if the request needs one, and pass the request to its handler."""
        if command.code == RequestCode.TRMQ_NONCE:
            return self._tell_nonce(conn, command)
        handler = self._handlers.get(command.code)
        if handler is None:
            return _not_supported(command)
        if self._users is not None and is_report(command):
            return self._broker_users.job(conn, command, partial(self._take_report, conn, command))
        if self._users is not None and not is_public(command) and command.code not in LISTS:  # a list's handler checks the user
            if self._is_deleted_already(command):
                return _ok(command)
            self._users.require(conn, command)
        return handler(conn, command) if command.code in AT_ONCE else self._in_steps(handler, conn, command)

    async def _take_report(self, conn: Connection, command: Command, _: VisibleNames) -> bytes:
        """Store or remove a proxy's report. Any user may do that, so the table takes one only for a broker group that exists."""
        if command.code == RequestCode.PUT_KV_CONFIG:
            if self.kv.get(ROSTER, command.ext.get("key", "")) is None:
                raise RemoteProtocolError("this report names no known broker group", ResponseCode.INVALID_PARAMETER)
            job = self._configuration.put_kv(conn, command)
        else:
            job = self._configuration.delete_kv(conn, command)
        assert isinstance(job, Job)
        await job.run()
        return _ok(command)

    def _tell_nonce(self, conn: Connection, command: Command) -> bytes:
        """Answer TRMQ_NONCE. A name server without users has no nonce, and refuses like Apache's. Both answers show `token`."""
        fields = {PROCESS_TOKEN: self.token} if self.token else None
        return _not_supported(command, fields) if self._users is None else self._users.tell_nonce(conn, command, fields)

    def _is_deleted_already(self, command: Command) -> bool:
        """Whether this is a signed request to delete a topic that has no route. It changes nothing, so its user is not checked.

        Any user with the right may delete a topic at the masters, which then remove its route. That user's tool still sends this request,
        and would report its refusal as a failure. The name server cannot check that user.
        """
        if command.code != RequestCode.DELETE_TOPIC_IN_NAMESRV or not command.ext.get(SIGNATURE):
            return False
        header = command.header(headers.DeleteTopicFromNamesrv)
        return not self.registry.groups_with_topic(header.topic, header.cluster_name or None)

    def _in_steps(self, handler: Callable[[Connection, Command], Answer], conn: Connection, command: Command) -> HandlerSteps:
        """Handle a request in steps, because a large body or table may make it slow. An operator's change goes to the audit log.

        Raises `RemoteProtocolError` for a body above `requestBodyBytesMax`, unless it is a registration.
        """
        size_max = self.config.request_body_bytes_max
        if len(command.body) > size_max and command.code != RequestCode.REGISTER_BROKER:
            remark = (
                f"the body has {len(command.body)} bytes, requests of type {command.code} may have at most {size_max} (requestBodyBytesMax)"
            )
            raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
        # A master writes its own group's entry in the roster. That is no change by an operator, so it is not audited.
        is_part_of_registration = command.code == RequestCode.PUT_KV_CONFIG and self._configuration.is_own_entry(conn, command)
        details = None if is_part_of_registration else _change_details(command)
        if details is None:
            answer = handler(conn, command)
        else:
            answer = audited(Change(conn, command, checked_user(command), details), partial(handler, conn, command))
        while isinstance(answer, Generator):
            with self._watch.not_listening(conn):
                answer = yield from answer
        return answer

    def finish(self, conn: Connection, deferred: list[Deferred]) -> Iterable[bytes]:
        raise AssertionError("the name server defers nothing")

    def disk_failed(self, error: DiskFailed) -> None:
        self._disk_error = error
        self._disk_has_failed.set()

    def opened(self, conn: Connection) -> None:
        conn.needs_user = self._users is not None

    def closed(self, conn: Connection) -> None:
        self._masters.clients.pop(conn, None)
        self._proxies.forget(conn)
        self._broker_users.forget(conn)
        self._watch.ended(conn)

    async def _end_with_the_disk(self) -> None:
        """Wait for `disk_failed`, and raise its error in the server's nursery. That stops the server."""
        await self._disk_has_failed.wait()
        assert self._disk_error is not None
        raise self._disk_error

    # --------------------------------------------------------------------------------------------------- routes
    def _route(self, conn: Connection, command: Command) -> Answer:
        """Answer a request for a topic's route, usually from the cache. The client may also ask for notices of new masters."""
        header = command.header(headers.GetRouteInfo)
        if headers.TELL_NEW_MASTERS in command.ext:
            self._masters.clients[conn] = None
        if self.waits_for_brokers:
            return encode_response(command, ResponseCode.SYSTEM_ERROR, remark="name server not ready")
        if header.zone_mode and header.zone_name:
            return self._in_steps(self._zone_route, conn, command)
        standard = bool(header.accept_standard_json_only) or command.version >= VERSION_STANDARD_JSON
        return _route_answer(command, header.topic, self.registry.answer(header.topic, quoted_keys=standard))

    def _zone_route(self, conn: Connection, command: Command) -> bytes:
        """Answer with a route that is filtered for the client's zone. It is not cached.

        The JSON has bare integer keys. Java's hook writes that old form even for new clients, and every client reads it.
        """
        header = command.header(headers.GetRouteInfo)
        route = self.registry.route(header.topic)
        body = encode_route(keep_zone(route, header.zone_name or ""), quoted_keys=False) if route is not None else None
        return _route_answer(command, header.topic, body)

    def _cluster_info(self, conn: Connection, command: Command) -> HandlerSteps:
        """Answer with all clusters and broker groups. A proxy may also announce itself in this request, and gets the live proxies."""
        yield  # thousands of requests may wait here, so copy the table afterwards
        info = self.registry.cluster_info(with_down=command.ext.get(WITH_DOWN) == "true")
        if WITH_PROXIES in command.ext and command.body and not conn.closed:
            if self._users is None or checked_user(command) is not None:
                self._proxies.enter(conn, command.body, trio.current_time())
            proxies = self._proxies.alive(trio.current_time())
            info = ClusterAndProxies(info.broker_addr_table, info.cluster_addr_table, proxies)
        body = yield from encode_in_steps(info, quoted_keys=command.version >= VERSION_STANDARD_JSON)
        fields = None if self._users is None else {headers.CHECKS_USERS: "true"}
        return encode_response(command, ResponseCode.SUCCESS, fields, body=body)

    def _list(
        self, enabled: Callable[[NamesrvConfig], bool], make: Callable[[Command], TopicList | fastjson.Steps[TopicList]]
    ) -> Callable[[Connection, Command], Answer]:
        """Make the handler for one kind of topic list. `enabled` says whether the configuration allows it, and `make` builds it."""

        def answer(command: Command, names: VisibleNames) -> fastjson.Steps[bytes]:
            yield  # as in `_cluster_info`
            found = make(command)
            if isinstance(found, Generator):
                found = yield from found
            visible = yield from only_visible(found, names)
            return _ok(command, (yield from encode_list(visible, self.config.frame_bytes_max)))

        def handler(conn: Connection, command: Command) -> Answer:
            if not enabled(self.config):
                return encode_response(command, ResponseCode.SYSTEM_ERROR, remark="disable")
            if self._users is None or command.code not in LISTS:
                return answer(command, ALL_NAMES)
            return self._broker_users.job(conn, command, lambda names: _finished(answer(command, names)))

        return handler

    def _register(self, conn: Connection, command: Command) -> Answer:
        self._broker_users.registered(conn, command.header(headers.RegisterBroker))
        return self._brokers.register(conn, command)

    # ------------------------------------------------------------------------------------------- administration
    def _wipe_write(self, conn: Connection, command: Command) -> HandlerSteps:
        name = command.header(headers.WipeWritePermOfBroker).broker_name
        count = yield from self.registry.queues.wipe_write_perm(name)
        return encode_response(command, ResponseCode.SUCCESS, headers.WipeWritePermOfBrokerResponse(wipe_topic_count=count))

    def _add_write(self, conn: Connection, command: Command) -> HandlerSteps:
        name = command.header(headers.AddWritePermOfBroker).broker_name
        count = yield from self.registry.queues.add_write_perm(name)
        return encode_response(command, ResponseCode.SUCCESS, headers.AddWritePermOfBrokerResponse(add_topic_count=count))

    def _delete_topic(self, conn: Connection, command: Command) -> bytes:
        """Remove a topic's queues: all, those of one cluster, or those of one broker group at the request of its master."""
        header = command.header(headers.DeleteTopicFromNamesrv)
        if not header.trmq_broker_name:
            self.registry.delete_topic(header.topic, header.cluster_name or None)
        elif self.registry.is_link_of_master(conn, header.trmq_broker_name):  # a deposed master's topic may have been created again
            self.registry.queues.drop(header.topic, header.trmq_broker_name)
        return _ok(command)

    def _table(self) -> dict[int, Callable[[Connection, Command], Answer]]:
        """Return the handler for each request code."""

        def topics(c: NamesrvConfig) -> bool:
            return c.enable_topic_list

        def all_topics(c: NamesrvConfig) -> bool:
            return c.enable_all_topic_list

        lists = self.registry
        return {
            RequestCode.PUT_KV_CONFIG: self._configuration.put_kv,
            RequestCode.GET_KV_CONFIG: self._configuration.get_kv,
            RequestCode.DELETE_KV_CONFIG: self._configuration.delete_kv,
            RequestCode.GET_KVLIST_BY_NAMESPACE: self._configuration.list_kv,
            RequestCode.REGISTER_BROKER: self._register,
            RequestCode.UNREGISTER_BROKER: self._brokers.unregister,
            RequestCode.QUERY_DATA_VERSION: self._brokers.data_version,
            RequestCode.BROKER_HEARTBEAT: self._brokers.heartbeat,
            RequestCode.GET_BROKER_MEMBER_GROUP: self._brokers.member_group,
            RequestCode.REGISTER_TOPIC_IN_NAMESRV: self._brokers.register_topic,
            RequestCode.GET_ROUTEINFO_BY_TOPIC: self._route,
            RequestCode.GET_BROKER_CLUSTER_INFO: self._cluster_info,
            RequestCode.WIPE_WRITE_PERM_OF_BROKER: self._wipe_write,
            RequestCode.ADD_WRITE_PERM_OF_BROKER: self._add_write,
            RequestCode.DELETE_TOPIC_IN_NAMESRV: self._delete_topic,
            RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: self._list(all_topics, lambda _: lists.queues.all_topics()),
            RequestCode.GET_TOPICS_BY_CLUSTER: self._list(
                topics, lambda c: lists.topics_of_cluster(c.header(headers.GetTopicsByCluster).cluster)
            ),
            RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NS: self._list(lambda _: True, lambda _: lists.system_topics()),
            RequestCode.GET_UNIT_TOPIC_LIST: self._list(topics, lambda _: lists.queues.unit_topics()),
            RequestCode.GET_HAS_UNIT_SUB_TOPIC_LIST: self._list(topics, lambda _: lists.queues.unit_subscribed_topics()),
            RequestCode.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: self._list(
                topics, lambda _: lists.queues.unit_subscribed_topics(without_unit=True)
            ),
            RequestCode.UPDATE_NAMESRV_CONFIG: self._configuration.update_config,
            RequestCode.GET_NAMESRV_CONFIG: self._configuration.get_config,
        }


def _accepted_users(host: Host, config: NamesrvConfig) -> ConfiguredUsers | None:
    """Return the users that may make changes, or None if the name server takes changes from everybody. Raises `ConfigError`."""
    if not config.cluster_authentication_enabled:
        return None
    config.require_inner_user("clusterAuthenticationEnabled")
    return ConfiguredUsers(host, config.configured_users, advice=ADVICE, needs_stamp=config.signature_nonce_required)


async def _finished(steps: fastjson.Steps[bytes]) -> bytes:
    """Run the steps in this task, and let other tasks run between them."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            answer: bytes = end.value
            return answer
        await trio.lowlevel.checkpoint()


def _change_details(command: Command) -> dict[str, str] | None:
    """What the audit log says of an operator's change. None for other requests."""
    if command.code == RequestCode.UPDATE_NAMESRV_CONFIG:
        return settings_in(command, UPDATABLE)
    if command.code == RequestCode.UNREGISTER_BROKER and not command.ext.get("brokerAddr"):  # `trmq ha retire`
        return fields_in(command, ("clusterName", "brokerName"))
    return fields_in(command, CHANGES[command.code]) if command.code in CHANGES else None


def _not_supported(command: Command, fields: dict[str, str] | None = None) -> bytes:
    return encode_response(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, fields, remark=f" request type {command.code} not supported")


def _ok(command: Command, body: bytes = b"") -> bytes:
    return encode_response(command, ResponseCode.SUCCESS, body=body)


def _route_answer(command: Command, topic: str, body: bytes | None) -> bytes:
    if body is None:
        remark = f"No topic route info in name server for the topic: {topic}\nSee {FAQ} for further details."
        return encode_response(command, ResponseCode.TOPIC_NOT_EXIST, remark=remark)
    return _ok(command, body)
