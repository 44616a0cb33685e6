"""Registers this broker and its topics with each name server.

A host name stands for every name server behind it.

Each name server has its own task, so a slow or dead one does not delay the others. The task registers all topics at the start and every 30
s. In between, it sends changed topics at once. After a failure it retries with growing pauses. After a lost connection it registers
everything again, because the name server then forgets the broker. A clean stop unregisters the broker everywhere.

The tool that deletes a topic also removes its route. But a name server that checks users knows only the operator, so there the master
removes the route itself.

Source: ref:name-server#2; `BrokerOuterAPI#registerBrokerAll`, `BrokerController#registerBrokerAll`.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec
import trio

from trmq.broker.base.turns import finished, joined_in_steps
from trmq.broker.services.access.users import UserTable
from trmq.broker.services.access.visibility import tell_name_server
from trmq.broker.tables.topics import TopicTable
from trmq.common.record import CRC_MASK
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError, TrmqError
from trmq.host import Address, Host
from trmq.remoting import Answer, Connection, Dialled, RemotingClient, parse_address
from trmq.remoting.lookup import ServerNames, has_names
from trmq.replica.standing.identity import last_led_group
from trmq.runtime.signals import Signal
from trmq.runtime.watermark import Watermark
from trmq.wire.bodies import body_pieces, decode_body
from trmq.wire.bodies.route import DataVersion, KVTable, RegisterBrokerBody, TopicConfigSerializeWrapper
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.route import DeleteTopicFromNamesrv, RegisterBroker, RegisterBrokerResponse, UnregisterBroker

logger = logging.getLogger("trmq.broker")

PERIOD_MIN_S = 10.0
PERIOD_MAX_S = 60.0
RETRY_MIN_S = 0.25
RETRY_MAX_S = 5.0
UNREGISTER_S = 3.0
TELL_S = 3.0
"""How long a change of topics waits until a name server has it."""
LATE_S = 1.0
"""With standbys, a change waits only this long for a silent name server while another answers. Its whole site may be lost."""
TOPICS_A_PART = 10_000
"""The most topics in one request: about 5 MB with the longest names. Name servers accept 16 MB."""
PART_COUNTER = -(1 << 40)
"""The versions of partial registrations count down from here. No real table has such a version."""


class Marks(NamedTuple):
    """What a broker in Raft mode adds to its registration: its generation, and whether it is a standby."""

    generation: int = 0
    is_standby: bool = False


class Link:
    """The registration task for one name server, and the changes that it still has to send."""

    def __init__(self, owner: Registration, address: str) -> None:
        self.owner = owner
        self.address = address
        self.registered = False
        """The name server has accepted a registration of all topics. No attempt has failed since, and the connection was not lost."""
        self.unlisted = False
        """An operator has removed this name server from the list, so the link unregisters when it ends.

        It stays False if a lookup of a host name has dropped the address. A new link may lead to the same server, and must stay registered.
        """
        self.last_error: str | None = None
        self.waits_since = math.inf
        """When the first attempt since the last success began. Infinity if there is none."""
        self.accepted_at = -math.inf
        self.generation = 0
        """The highest generation of this broker group that the name server knows, by its latest answer."""
        self.checks_users = False
        """At the latest registration, the name server accepted changes only from servers and the operator."""
        self._pending: dict[str, None] = {}
        """The changed topics that the next registration must have."""
        self._deleted: dict[str, None] = {}
        """The topics whose routes the name server still has to remove."""
        self._all_at = -math.inf
        """When everything is registered next."""
        self._due = Signal()
        self._changes = 0
        """The number of calls of `tell`."""
        self._told = Watermark()
        """How many of these calls the name server has confirmed."""
        self._version: DataVersion | None = None
        """The version of the table that the name server has."""
        self._listed_as = ""
        """The broker's address in the latest registration."""

    def tell(self, topics: Iterable[str]) -> None:
        """Have these topics registered at once. `told` waits for that."""
        self._pending.update(dict.fromkeys(topics))
        self._changes += 1
        self._due.set()

    def tell_deleted(self, topics: Iterable[str]) -> None:
        """Have this broker group removed from the routes of these topics, after the next registration."""
        self._deleted.update(dict.fromkeys(topics))
        self.tell(())

    async def told(self) -> None:
        """Wait at most 3 s until the name server has all changes passed to `tell`. Returns at once if the broker is not registered."""
        if self.registered:
            with trio.move_on_after(TELL_S):
                await self._told.reach(self._changes)

    def lost(self) -> None:
        """Register everything again. The connection has closed, so the name server has forgotten this broker."""
        self.registered = False
        self.renew()

    def renew(self) -> None:
        """Register everything again."""
        self._all_at = -math.inf  # even if the remaining parts of a registration succeed
        self._due.set()

    def ask(self) -> None:
        """Register again to get a fresh answer. Topics that the name server already has are not sent."""
        self._due.set()

    async def run(self) -> None:
        """Keep the broker registered, until it is replaced or this link is removed from the list."""
        pause = RETRY_MIN_S
        while not self.owner.replaced and self in self.owner.links:
            self._due.clear()
            # The broker's address has changed. Remove the old entry, because its expiry would close this connection.
            if self._listed_as not in ("", self.owner.broker_addr):
                await self._remove_entry()
            changes = self._changes
            topics = list(self._pending) if self.registered and trio.current_time() < self._all_at else None
            self._pending.clear()
            if topics is None:
                self._all_at = trio.current_time() + self.owner.period_s
            if await self._register(topics):
                self._told.advance(changes)
                self.owner.accepted.set()
                pause = RETRY_MIN_S
                with trio.move_on_at(self._all_at):
                    await self._due.wait()
            else:
                # `_due` must not end this pause. Each closed connection sets it, and a proxy in front of a dead name server accepts and
                # closes every connection.
                await trio.sleep(pause)
                pause = min(pause * 2, RETRY_MAX_S)
        # The operator may have removed this name server and added it again. Unregistering would then undo the new link's registration.
        listed_again = any(link.address == self.address for link in self.owner.links)
        if self.owner.replaced or (self.unlisted and not listed_again):
            await self.unregister()

    async def _register(self, topics: list[str] | None) -> bool:
        """Register `topics` (None: everything). False, with `last_error` set, if the server did not take it."""
        self.waits_since = min(self.waits_since, trio.current_time())
        try:
            await self._send(await self._collect(topics))
            await self._remove_routes()
        except (TrmqError, OSError) as error:
            if str(error) != self.last_error:
                logger.warning("not registered at name server %s, trying again: %s", self.address, error)
            self.registered = False
            self.last_error = str(error)
            return False
        if topics is None:
            if not self.registered:
                logger.info("registered at name server %s", self.address)
            self.registered = True
        self.waits_since = math.inf
        self.accepted_at = trio.current_time()
        self.last_error = None
        return True

    async def _remove_routes(self) -> None:
        """Remove this group's queues from the routes of its deleted topics."""
        owner = self.owner
        for topic in list(self._deleted):
            # The topic may have been created again meanwhile, here or at the next master.
            if topic not in owner.topics.table and not owner.config.is_slave and self.checks_users:
                header = DeleteTopicFromNamesrv(topic, trmq_broker_name=owner.config.broker_name)
                await owner.client.request(self.address, RequestCode.DELETE_TOPIC_IN_NAMESRV, header, timeout=owner.timeout_s)
            del self._deleted[topic]

    async def _collect(self, topics: list[str] | None) -> TopicConfigSerializeWrapper:
        """Gather the configurations of `topics` (None: all) for a registration, in steps."""
        owner = self.owner
        names = list(owner.topics.table) if topics is None else topics
        wrapper = owner.topics.registration(names[:TOPICS_A_PART])
        for first in range(TOPICS_A_PART, len(names), TOPICS_A_PART):  # a topic that changes meanwhile is sent again, with a newer version
            await trio.lowlevel.checkpoint()
            more = owner.topics.registration(names[first : first + TOPICS_A_PART])
            wrapper.topic_config_table |= more.topic_config_table
            wrapper.topic_queue_mapping_info_map |= more.topic_queue_mapping_info_map
        return wrapper

    async def _send(self, wrapper: TopicConfigSerializeWrapper) -> None:
        """Send a registration in one or more requests, and act on the last answer. Raises `TrmqError` and `OSError`."""
        owner = self.owner
        for part in parts(wrapper, known=self.registered and self._version == wrapper.data_version):
            pieces = body_pieces(RegisterBrokerBody(topic_config_serialize_wrapper=part), quoted_keys=True)
            header, body = owner.request(await finished(joined_in_steps(pieces)))
            self._listed_as = header.broker_addr
            answer = await owner.client.request(self.address, RequestCode.REGISTER_BROKER, header, body, timeout=owner.timeout_s)
            if answer.code != ResponseCode.SUCCESS:
                raise RemoteProtocolError(f"registration refused: {answer.remark} (code {answer.code})")
        if (conn := owner.client.connected(self.address)) is not None:
            self.checks_users = conn.states[Dialled].checks_users
        self._version = wrapper.data_version
        self._note_generation(answer.header(RegisterBrokerResponse).trmq_generation or 0)
        owner.heard(answer)
        if answer.body:
            owner.topics.set_order(decode_body(answer.body, KVTable).table)

    def _note_generation(self, generation: int) -> None:
        """Take the group's generation from the name server's answer. Warn if it is higher than this broker's, which is then fenced."""
        before = self.generation
        self.generation = generation
        if generation == before:
            return
        if generation < before:  # the name server may have ignored this broker's topics so far
            self.renew()
        if generation > self.owner.marks().generation:
            logger.warning(
                "name server %s knows of a forced switch of this broker group to other voters, and leaves this broker out of the routes "
                "until this broker has reached the new voters: make sure that they run, and that this broker can connect to them. Only "
                "if their data directories are gone for good, as after a restore, or the group no longer uses voters "
                "(enableDLegerCommitLog), run `trmq ha retire %s --force`, which lets this broker serve its log, even an old one",
                self.address,
                self.owner.config.broker_name,
            )
        self.owner.on_generation()

    async def unregister(self) -> None:
        await self._remove_entry()
        self.registered = False

    async def _remove_entry(self) -> None:
        """Ask the name server to forget the address that was registered last. A failure only sets `last_error`."""
        header = self.owner.unregistration(self._listed_as)
        with trio.move_on_after(UNREGISTER_S):
            try:
                await self.owner.client.request(self.address, RequestCode.UNREGISTER_BROKER, header, timeout=UNREGISTER_S)
            except (TrmqError, OSError) as error:
                self.last_error = str(error)
        self._version = None


def parts(wrapper: TopicConfigSerializeWrapper, *, known: bool) -> Iterator[TopicConfigSerializeWrapper]:
    """Split a large registration into requests of at most `TOPICS_A_PART` topics.

    A name server reads the topics only if their version differs from the previous one. So each part gets a version of its own, and only the
    last part has the real one. If a part is lost, the name server then reads all parts of the next attempt.

    `known`: the name server already has this version, so all parts carry it.
    """
    table = wrapper.topic_config_table
    version = wrapper.data_version
    names = list(table)
    for first in range(0, len(names) - TOPICS_A_PART, TOPICS_A_PART):
        some = {name: table[name] for name in names[first : first + TOPICS_A_PART]}
        part = version if known else msgspec.structs.replace(version, counter=PART_COUNTER - first)
        yield msgspec.structs.replace(wrapper, topic_config_table=some, data_version=part)
    rest = (len(names) - 1) // TOPICS_A_PART * TOPICS_A_PART if names else 0
    yield msgspec.structs.replace(wrapper, topic_config_table={name: table[name] for name in names[rest:]}) if rest else wrapper


class Registration:
    """The broker's registration at all name servers, with one `Link` for each. It also keeps what they say about the group's master.

    Call `run` when the port is bound, because the port is part of the broker's address.
    """

    def __init__(self, host: Host, config: BrokerConfig, topics: TopicTable, users: UserTable) -> None:
        self._users = users
        self.config = config
        self.topics = topics
        self.period_s = min(max(config.register_name_server_period / 1000, PERIOD_MIN_S), PERIOD_MAX_S)
        self.timeout_s = config.register_broker_timeout_mills / 1000
        self.links = [Link(self, address) for address in config.namesrv_addresses]
        self._listed = {parse_address(address): address for address in config.namesrv_addresses}
        """The configured name servers, each with its original text. A host name among them may stand for several links."""
        self._names = ServerNames(host)
        self.relisted = Signal()
        """The host names of the list are to be looked up now."""
        self.with_own_name_server = False
        """The broker was started with a name server, and the next start would use that one again."""
        self.expiry_ms: int | None = None
        """After this silence a name server should drop the broker. None leaves that to the name server."""
        self.broker_addr = ""
        """The address for clients. It is "" until `run` has begun."""
        self.ha_port = config.ha_listen_port
        self.master: tuple[str, str] | None = None
        """On a slave: the master's address and HA address, from the latest answer of a name server."""
        self.on_master: Callable[[], None] = lambda: None
        """Called on a slave when `master` has changed."""
        self.answered = trio.Event()
        """A name server has answered a registration."""
        self.accepted = Signal()
        """A name server has accepted a registration, of all topics or of changed ones."""
        self.has_unfinished: bool | None = None
        """Whether this master's last search has found unfinished messages (`naming.unfinished`). None before the first result."""
        self.missed_master = ""
        """A warning, if the roster has shown that another master has led the group without this store."""
        self.former_name = last_led_group(host)
        """The brokerName of this store before the start, if it was a master's."""
        self.replaced = False
        """Another master has replaced this one, so routes must not lead here."""
        self.on_replaced: Callable[[str], None] = lambda address: None
        """Called on a master when a name server shows another broker as the master. It gets that broker's address."""
        self.marks: Callable[[], Marks] = Marks
        self.on_generation: Callable[[], None] = lambda: None
        """Called when `routed_generation` may have changed."""
        self._sent_marks = Marks()
        self.client: RemotingClient
        self._registering = trio.CancelScope()
        self._tasks: trio.Nursery | None = None

    @property
    def ha_address(self) -> str:
        return f"{self.config.broker_ip2}:{self.config.announced_ha_port or self.ha_port}"

    def routed_generation(self) -> int:
        """The highest generation of this broker group that a name server has reported."""
        return max((link.generation for link in self.links), default=0)

    def follow_marks(self) -> None:
        """Register again if `marks` has changed since the last registration. Call this whenever it may have changed.

        All topics are sent, because a name server has taken none from a broker that it was hiding.
        """
        if self.marks() != self._sent_marks:
            for link in self.links:
                link.renew()

    def begin_round(self, config: BrokerConfig) -> None:
        """The next `run` registers everything again, with the role and id of `config`."""
        if config.is_slave != self.config.is_slave:
            self.master = None
            self.answered = trio.Event()
        self.config = config
        self.replaced = False
        self._registering = trio.CancelScope()
        self.expiry_ms = None
        self.has_unfinished = None
        self.missed_master = ""
        for link in self.links:
            link.lost()

    def use_name_servers(self, addresses: Iterable[str]) -> None:
        """Replace the list of name servers. The broker registers at the new ones, and unregisters from those that are left out."""
        self._listed = {parse_address(address): address for address in addresses}
        self._relink(unlisted=True)
        if has_names(self._listed):
            self.relisted.set()

    def use_address(self, broker_addr: str) -> None:
        """Register at another address. `told` waits for that."""
        if self.broker_addr in ("", broker_addr):  # `run` has not begun, or nothing changes
            return
        self.broker_addr = broker_addr
        self.relisted.set()
        for link in self.links:
            link.renew()
            link.tell(())

    async def look_up(self) -> None:
        """Register at each name server that is behind a host name now."""
        if has_names(self._listed):
            await self._names.look_up(self._listed)
            self._relink(unlisted=False)

    def _relink(self, *, unlisted: bool) -> None:
        """Make `links` match the name servers' present addresses: start the new links, and wake the dropped ones so that they end.

        With `unlisted`, a link that ends unregisters first.
        """
        addresses = [self._listed.get((ip, port), f"{ip}:{port}") for ip, port in self._names.servers(self._listed)]
        former = {link.address: link for link in self.links}
        self.links = [former.get(address) or Link(self, address) for address in addresses]
        for link in former.values():
            if link not in self.links:
                link.unlisted = unlisted
                link.ask()
        for link in self.links:
            if link.address not in former and self._tasks is not None:
                self._tasks.start_soon(link.run)

    def heard(self, answer: Command) -> None:
        """Read a name server's answer. It tells a slave its master's address, and a master that it was replaced."""
        self.answered.set()
        told = answer.header(RegisterBrokerResponse)
        if not self.config.is_slave:
            if told.master_addr and told.master_addr != self.broker_addr:
                self.on_replaced(told.master_addr)
            return
        if told.master_addr and told.ha_server_addr and self.master != (told.master_addr, told.ha_server_addr):
            self.master = (told.master_addr, told.ha_server_addr)
            self.on_master()

    def withdraw(self) -> None:
        """Unregister from all name servers, and stop registering."""
        self.replaced = True
        self.refresh()

    def notified(self, conn: Connection, command: Command) -> Answer:
        """Handle a request of a name server. A new registration verifies its notice that this broker was replaced."""
        if command.code == RequestCode.NOTIFY_MIN_BROKER_ID_CHANGE:
            self.refresh()
        # The broker dials other servers too. None of those may try passwords here.
        if command.code == RequestCode.TRMQ_GET_VISIBLE_NAMES and any(self.client.connected(link.address) is conn for link in self.links):
            if self.topics.is_withheld:
                raise RemoteProtocolError("this broker group waits for its users", ResponseCode.SYSTEM_BUSY)
            return tell_name_server(self.config, self._users, command)
        return None

    def refresh(self) -> None:
        """Ask for the master's address now. A slave without a master does this every second."""
        for link in self.links:
            link.ask()

    def topics_changed(self, topics: Iterable[str]) -> None:
        """Tell every name server of these topics at once."""
        names = list(topics)
        for link in self.links:
            link.tell(names)

    async def topics_deleted(self, topics: Sequence[str]) -> None:
        """Remove the routes of these topics at the name servers that check users. Waits like `told`."""
        links = [link for link in self.links if link.checks_users]
        for link in links:
            link.tell_deleted(topics)
        if links:
            await self.told()

    async def told(self) -> None:
        """Wait until every reachable name server has routes for the topics passed to `topics_changed`, or `TELL_S` has passed.

        With standbys, a whole site may be lost. Then the wait ends `LATE_S` after the first answer. And a name server that has been silent
        for that long already is skipped, unless all are silent.
        """
        late_s = LATE_S if self.config.standby_peers else math.inf
        registered = [link for link in self.links if link.registered]
        answering = [link for link in registered if trio.current_time() < link.waits_since + late_s]

        async def wait_for(link: Link) -> None:
            await link.told()
            nursery.cancel_scope.deadline = min(nursery.cancel_scope.deadline, trio.current_time() + late_s)

        async with trio.open_nursery() as nursery:
            for link in answering or registered:
                nursery.start_soon(wait_for, link)

    def connection_lost(self, address: Address) -> None:
        for link in self.links:
            if parse_address(link.address) == address:
                link.lost()

    async def run(self, client: RemotingClient, broker_addr: str, beside: Callable[[], Awaitable[None]] = trio.sleep_forever) -> None:
        """Keep every name server informed until `unregister`. `broker_addr` is the address for clients. `beside` runs meanwhile."""
        self.client = client
        self.broker_addr = broker_addr
        with self._registering:
            async with trio.open_nursery() as self._tasks:
                try:
                    for link in self.links:
                        self._tasks.start_soon(link.run)
                    await beside()
                finally:
                    self._tasks = None

    def stop(self) -> None:
        """End `run`, with the tasks beside it. The name servers still list this broker."""
        self._registering.cancel()

    async def unregister(self) -> None:
        """Stop registering, and unregister from each name server within 3 s. The client of `run` must still be open."""
        if not self.broker_addr:
            return
        self.stop()
        async with trio.open_nursery() as nursery:
            for link in self.links:
                nursery.start_soon(link.unregister)

    def request(self, body: bytes) -> tuple[RegisterBroker, bytes]:
        """The header and the body of a REGISTER_BROKER request. It notes the marks as sent."""
        config = self.config
        marks = self._sent_marks = self.marks()
        header = RegisterBroker(
            broker_name=config.broker_name,
            broker_addr=self.broker_addr,
            cluster_name=config.broker_cluster_name,
            ha_server_addr=self.ha_address,
            broker_id=config.broker_id,
            heartbeat_timeout_millis=self.expiry_ms,
            enable_acting_master=False,
            compressed=False,
            body_crc32=zlib.crc32(body) & CRC_MASK,
            trmq_generation=marks.generation or None,
            trmq_standby=marks.is_standby or None,
            trmq_checks_users=config.authentication_enabled if config.inner_client_authentication_credentials else None,
        )
        return header, body

    def unregistration(self, address: str = "") -> UnregisterBroker:
        """The header of an UNREGISTER_BROKER request for `address`, or for the present address."""
        config = self.config
        return UnregisterBroker(config.broker_name, address or self.broker_addr, config.broker_cluster_name, config.broker_id)
