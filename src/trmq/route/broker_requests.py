"""The name server's handlers for requests of brokers: registration, heartbeat and leaving."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterable

import attrs
import trio

from trmq.common.generations import GENERATION_MAX
from trmq.common.record import CRC_MASK
from trmq.common.usage import UsageLog
from trmq.remoting import Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire import fastjson
from trmq.wire.bodies import decode_in_steps, encode_body, in_order
from trmq.wire.bodies.route import DataVersion, TopicConfigSerializeWrapper, TopicQueues
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.hand_over import OWN_LANGUAGE
from trmq.wire.headers import route as headers

from .capacity import refusal, topic_refusal, usages
from .config_requests import ConfigRequests
from .parts import read_topics, registration_parts
from .registry import Registry
from .unlisted import UnlistedTopics
from .values import BrokerMember, LiveBroker, Notice, Registered
from .views import MASTER_ID
from .watch import LivenessWatch

log = logging.getLogger(__name__)


@attrs.frozen
class BrokerRequests:
    """Decodes the requests of brokers, applies them to the `Registry`, and answers them.

    A handler that is a generator works in steps. At each `yield`, other requests may change the registry.
    """

    _registry: Registry
    _watch: LivenessWatch
    _tell: Callable[[Iterable[Notice]], None]
    """Sends the notices that a group's lowest broker id has changed."""
    _order_topics: Callable[[], fastjson.Steps[bytes]]
    """Encodes the order configuration of all topics, for the answer to a registration."""
    _new_master: Callable[[str, str], None]
    """Gets the name of a broker group and the address of its new master, to tell the clients."""
    _configuration: ConfigRequests
    _usage_log: UsageLog = attrs.field(factory=lambda: UsageLog(log), init=False)

    def register(self, conn: Connection, command: Command) -> HandlerSteps:
        """Register a broker with its topics, and tell it its group's master and generation.

        A large table of topics is applied in parts. If a part is refused, the earlier parts stay registered.
        """
        header = command.header(headers.RegisterBroker)
        if header.body_crc32 and zlib.crc32(command.body) & CRC_MASK != header.body_crc32:
            return encode_response(command, ResponseCode.SYSTEM_ERROR, remark="crc32 not match")
        if not 0 <= (header.trmq_generation or 0) <= GENERATION_MAX:
            return encode_response(command, ResponseCode.INVALID_PARAMETER, remark=f"trmqGeneration must be from 0 to {GENERATION_MAX}")
        member = _member(header)
        new = self._registry.known_version(member.cluster, member.address) is None
        was_master = self._registry.master_address(member.broker_name) == member.address
        topics = yield from _read_topics(command, bool(header.compressed))
        # The broker at this address has returned under another broker name. It must leave its old group first.
        if former := self._registry.former(member):
            yield from self._remove(former)
        for part in registration_parts(self._registry, member, topics):
            if (refused := refusal(self._registry, member, (header.ha_server_addr, header.zone_name), part)) is not None:
                return encode_response(command, ResponseCode.SYSTEM_BUSY, remark=refused)
            yield from self._fence(member.broker_name, header.trmq_generation or 0)
            # Clients must not find a standby, or a broker whose generation a forced switch has ended.
            if header.trmq_standby or (header.trmq_generation or 0) < self._registry.fencing.generation(member.broker_name):
                done = yield from self._register_hidden(conn, header, topics.data_version)
                break
            done = self._register_part(conn, header, part, whole=part is topics)
            if done.refused is not None:
                return encode_response(command, ResponseCode.SYSTEM_ERROR, remark=done.refused)
            self._announce(member, done)
            if part is not topics:
                yield
        is_new_master = not was_master and self._registry.master_address(member.broker_name) == member.address
        self._configuration.enrol(member.broker_name, member.cluster, has_new_master=is_new_master)
        if is_new_master:
            self._new_master(member.broker_name, member.address)
        if command.language == OWN_LANGUAGE:  # Apache's broker may split its table in another way
            yield from conn.state_of(UnlistedTopics).follow(self._registry, member, topics.topic_config_table)
        self._usage_log.note(usages(self._registry))
        return (yield from self._registered(command, member, done, new=new))

    def _fence(self, name: str, generation: int) -> fastjson.Steps[None]:
        """Note the generation of a registering broker of group `name`, and hide the group's members of earlier generations."""
        registry = self._registry
        if generation > registry.fencing.generation(name):
            log.warning(
                "broker group %s has had a forced switch (an operator has set new voters): the routes now omit its brokers that "
                "register with a generation below %d (each forced switch raises the generation)",
                name,
                generation,
            )
            self._configuration.begin_generation(name, generation)
        pace = Pace()
        while (live := registry.outdated_member(name)) is not None:
            has_more_topics = registry.drop_some_topics(live.member)
            if not has_more_topics:
                registry.register_hidden(live)
                _ask_to_register(live)
            if has_more_topics or pace.due():
                yield

    def _register_hidden(self, conn: Connection, header: headers.RegisterBroker, version: DataVersion) -> fastjson.Steps[Registered]:
        """Register a broker that clients must not find. If it was its group's only member, the group's topics are dropped."""
        member = _member(header)
        while self._registry.drop_some_topics(member):
            yield
        live = LiveBroker(
            member,
            refreshed=trio.current_time(),
            timeout=self._timeout_s(header),
            version=version,
            link=conn,
            ha_address=header.ha_server_addr,
        )
        done = self._registry.register_hidden(live)
        self._watch.until(live.refreshed + live.timeout)
        self._announce(member, done)
        return done

    def _timeout_s(self, header: headers.RegisterBroker) -> float:
        asked_ms = header.heartbeat_timeout_millis
        return (self._registry.config.broker_timeout_ms if asked_ms is None else asked_ms) / 1000

    def _register_part(
        self, conn: Connection, header: headers.RegisterBroker, part: TopicConfigSerializeWrapper, *, whole: bool
    ) -> Registered:
        """Register one part of a broker's topics, and watch the broker's timeout. `whole` says that the table was not split."""
        now = trio.current_time()
        timeout = self._timeout_s(header)
        member = _member(header)
        ha_address = header.ha_server_addr
        acting = header.enable_acting_master
        done = self._registry.register(
            member, part, now, link=conn, ha_address=ha_address, timeout=timeout, acting_master=acting, zone=header.zone_name, whole=whole
        )
        if done.refused is None:
            self._watch.until(now + timeout)
        return done

    def _announce(self, member: BrokerMember, done: Registered) -> None:
        """Tell the group that its lowest broker id has changed, and tell an older master that `member` has replaced it."""
        if done.notice is not None:
            self._tell([done.notice])
        # On this notice the old master registers again at once, and the answer names the new master.
        if isinstance(done.replaced, Connection):
            fields = headers.NotifyMinBrokerIdChange(member.broker_id, member.broker_name, member.address)
            done.replaced.oneway(RequestCode.NOTIFY_MIN_BROKER_ID_CHANGE, fields)

    def _registered(self, command: Command, member: BrokerMember, done: Registered, *, new: bool) -> HandlerSteps:
        """Log a finished registration, and encode its answer. `new` says that the broker was unknown before."""
        if member.broker_id == MASTER_ID and done.master_address is not None:
            log.info(
                "broker %s at %s is no longer the master: the new master is at %s", member.broker_name, member.address, done.master_address
            )
        elif new:
            log.info("broker %s (id %d) at %s registered", member.broker_name, member.broker_id, member.address)
        generation = self._registry.fencing.generation(member.broker_name) or None
        told = headers.RegisterBrokerResponse(ha_server_addr=done.ha_address, master_addr=done.master_address, trmq_generation=generation)
        body = (yield from self._order_topics()) if self._registry.config.return_order_topic_config_to_broker else b""
        return encode_response(command, ResponseCode.SUCCESS, told, body=body)

    def unregister(self, conn: Connection, command: Command) -> HandlerSteps:
        """Remove a broker that leaves, or retire a broker group.

        With a request that has no address, an operator retires a group that is down: the name server forgets its roster entry and its
        generation. Apache's name server finds nothing to remove for such a request.
        """
        header = command.header(headers.UnregisterBroker)
        member = _member(header)
        if not member.address and headers.VIA_PROXY in command.ext and self._registry.fencing.generation(member.broker_name):
            remark = (
                "a broker group that has had a forced switch cannot be retired through a proxy: give the command the addresses of the "
                "name servers"
            )
            return encode_response(command, ResponseCode.NO_PERMISSION, remark=remark)
        if not member.address and self._registry.down.pop(member.broker_name, None) is not None:
            self._configuration.retire(member.broker_name)
            for live in list(self._registry.fencing.hidden(member.broker_name)):
                _ask_to_register(live)
            return encode_response(command, ResponseCode.SUCCESS)
        log.info("broker %s (id %d) at %s unregistered", member.broker_name, member.broker_id, member.address)
        yield from self._remove(member)
        return encode_response(command, ResponseCode.SUCCESS)

    def _remove(self, member: BrokerMember) -> fastjson.Steps[None]:
        """Unregister a member, and send the resulting notices. Many topics are dropped in steps."""
        if not self._registry.are_small([(member.cluster, member.address)]):
            yield
        while self._registry.drop_some_topics(member):
            yield
        self._tell(self._registry.unregister([member]))

    def data_version(self, conn: Connection, command: Command) -> HandlerSteps:
        """Tell a broker whether its data version differs from the registered one. The request also counts as a heartbeat."""
        header = command.header(headers.QueryDataVersion)
        version = yield from decode_in_steps(command.body, DataVersion)
        member = _member(header)
        self._registry.heartbeat(header.cluster_name, header.broker_addr, trio.current_time())
        known = self._registry.known_version(header.cluster_name, header.broker_addr)
        answer = headers.QueryDataVersionResponse(changed=self._registry.version_changed(member, version))
        return encode_response(command, ResponseCode.SUCCESS, answer, body=encode_body(known) if known is not None else b"")

    def heartbeat(self, conn: Connection, command: Command) -> bytes:
        header = command.header(headers.BrokerHeartbeat)
        self._registry.heartbeat(header.cluster_name, header.broker_addr, trio.current_time())
        return encode_response(command, ResponseCode.SUCCESS)

    def member_group(self, conn: Connection, command: Command) -> bytes:
        header = command.header(headers.GetBrokerMemberGroup)
        return encode_response(
            command, ResponseCode.SUCCESS, body=encode_body(self._registry.member_group(header.cluster_name, header.broker_name))
        )

    def register_topic(self, conn: Connection, command: Command) -> HandlerSteps:
        """Add the queues in the request's body to one topic's route. Queues of unknown broker groups are logged and skipped."""
        header = command.header(headers.RegisterTopic)
        if command.body:
            found = yield from decode_in_steps(command.body, TopicQueues)
            refused = topic_refusal(self._registry, header.topic, (one.broker_name for one in found.queue_datas))
            if refused is not None:
                return encode_response(command, ResponseCode.SYSTEM_BUSY, remark=refused)
            unknown = self._registry.register_topic(header.topic, found.queue_datas)
            if unknown:
                log.warning(
                    "topic %s was registered for unknown brokers: %s; its route omits the queues on these brokers",
                    header.topic,
                    ", ".join(unknown),
                )
        return encode_response(command, ResponseCode.SUCCESS)


def _ask_to_register(live: LiveBroker) -> None:
    """Send a notice that makes a trmq broker register again. The answer to that registration tells it its group's generation."""
    if isinstance(live.link, Connection):
        live.link.oneway(RequestCode.NOTIFY_MIN_BROKER_ID_CHANGE, headers.NotifyMinBrokerIdChange(broker_name=live.member.broker_name))


def _member(header: headers.RegisterBroker | headers.UnregisterBroker | headers.QueryDataVersion) -> BrokerMember:
    return BrokerMember(header.cluster_name, header.broker_name, header.broker_id, header.broker_addr)


def _read_topics(command: Command, compressed: bool) -> fastjson.Steps[TopicConfigSerializeWrapper]:
    """Decode the topics of a registration. The mappings of static topics are encoded here once, because routes only repeat them."""
    topics = yield from read_topics(command, compressed)
    for name, mapping in topics.topic_queue_mapping_info_map.items():
        topics.topic_queue_mapping_info_map[name] = fastjson.Written(in_order(mapping))
        yield
    return topics
