"""What trmq's own tools may use of a client, beyond its public methods. The commands, the console and `cluster_ops` are such tools.

This is no public API, and may change in any release. Only `client/` and `faces/` touch the client's private members. So a tool that needs
more gets a method here.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

from trmq.host import Address, Buffer
from trmq.message import MessageQueue
from trmq.remoting import RemotingClient
from trmq.wire.bodies.access import AclInfo
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command

from .admin.access import Access, ChangeNotes, GroupUsers
from .admin.admin import Admin
from .admin.client_list import Connected, connected_clients
from .admin.group_states import GroupStates
from .admin.new_broker import introduce_groups
from .admin.offset_reset import OffsetReset
from .admin.results import BrokerInfo, QueueStats
from .admin.retention import count_before
from .admin.site_steps import SwitchSteps
from .admin.tables import BrokerTables
from .core.broker_groups import BrokerGroups, GroupAddresses
from .core.calls import API_TIMEOUT
from .core.name_servers import NameServers
from .core.proxied import ProxiedBrokers
from .core.routes import TopicRoute
from .send.sender import Sender
from .values.messages import Message


class Internals:
    """The tools' view of the client that has this `admin`. It has no state, so a tool makes one where it needs one.

    Topics and consumer groups have their full names here: the client's namespace is not added.
    """

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self._instance = admin._instance

    # --- the client itself

    def wall_ms(self) -> int:
        """The time of the client's host, in ms since 1970."""
        return self._instance.host.wall_ms()

    def new_key(self) -> str:
        """A new unique key (UNIQ_KEY)."""
        return self._instance.new_key()

    def fail_without_name_server(self) -> None:
        """Make a send without a route fail at once if no name server answers. By default, it waits for one within its timeout."""
        self._instance.waits_for_name_server = False

    # --- single servers

    async def ask(
        self,
        address: Address | str,
        code: int,
        fields: Mapping[str, str] | None = None,
        body: Buffer = b"",
        *,
        timeout: float = API_TIMEOUT,
    ) -> Command:
        """Send a request, and return its answer with code 0. Raises `RemoteRefused` for any other, `ConnectionLost`, `RequestTimeout`."""
        return await self._instance.ask(address, code, fields, body, timeout=timeout)

    @property
    def remoting(self) -> RemotingClient:
        """The connections, to open or reset one, or to get an answer with any code."""
        return self._instance.remoting

    @property
    def name_servers(self) -> NameServers:
        """The requests to one name server or to all."""
        return self._instance.name_servers

    @property
    def proxied(self) -> ProxiedBrokers:
        """The brokers that the client reaches through the proxy for remoting clients."""
        return self._instance.proxied

    def tables(self, address: str) -> BrokerTables:
        """The topics, consumer groups and offsets of the broker at this address."""
        return BrokerTables(self._instance, address)

    async def connected_clients(self, address: str, text: str = "") -> Connected:
        """The connections of producers and consumers at this broker that have `text` in their client id, address or groups."""
        return await connected_clients(self._instance, address, text)

    # --- broker groups

    @property
    def broker_groups(self) -> BrokerGroups:
        """Finds the broker groups that a question or a change concerns, and asks them."""
        return self._admin._groups

    async def running_groups(self) -> dict[str, GroupAddresses]:
        """The broker groups that run. Raises `ConfigError` when there is none."""
        return await self._admin._broker_groups()

    async def all_groups(self) -> dict[str, GroupAddresses]:
        """The broker groups for a change, including those that are down. Raises `ConfigError` when there is none."""
        return await self._admin._all_groups()

    async def every_master(self, cluster: str | None = None, route: TopicRoute | None = None) -> dict[str, str]:
        """The address of each master, of a cluster or of a route's topic. Raises `ConnectionLost` if a broker group has none."""
        return await self._admin._every_master(cluster, route)

    @property
    def switch_steps(self) -> SwitchSteps:
        """The single steps of a switch of sites: survey, plan, and carry out."""
        return self._admin.sites._steps

    # --- topics

    async def route_to_change(self, topic: str, cluster: str | None = None) -> TopicRoute:
        """Fetch a topic's route. Raises `ConnectionLost` instead of `RouteNotFound` if it may be in a broker group that is down."""
        return await self._admin._route_to_change(topic, cluster)

    async def check_absent(self, topic: str, cluster: str | None = None) -> None:
        """Raise `ConnectionLost` if this topic, which has no route, may be in a broker group that is down."""
        await self._admin._check_absent(topic, cluster)

    async def delete_pop_retries(self, topic: str, masters: Collection[str], cluster: str | None) -> None:
        """Delete a retry topic of pops, `%RETRY%GROUP+TOPIC`, at these masters and at the name servers."""
        await self._admin._delete_pop_retries(topic, masters, cluster)

    async def topic_config(self, address: str, topic: str) -> TopicConfig | None:
        """The topic's configuration on this broker. None if the topic is new there, or if the broker is too old to tell."""
        return await self._admin._topic_config(address, topic)

    async def queue_stats(self, topic: str, groups: Mapping[str, GroupAddresses]) -> list[QueueStats]:
        """Ask these broker groups for the offsets of the topic's queues. A group that lacks the topic is left out."""
        return await self._admin._queue_stats(topic, groups)

    async def count_before(self, queues: Sequence[QueueStats], ms: int, master: str | None = None) -> int:
        """How many messages of these queues were stored before `ms`. With the address of their `master`, it needs no name server."""
        return await count_before(self._instance, queues, ms, master)

    def send_header(self, producer_group: str, message: Message, queue: MessageQueue) -> dict[str, str]:
        """The header of a SEND_MESSAGE_V2 for this uncompressed message."""
        return Sender(self._instance, producer_group).fields(message, queue, sys_flag=0)

    # --- consumer groups

    async def connections(self, group: str) -> list[dict[str, Any]]:
        """Ask each broker group for the members of a consumer group. A broker group at which it is offline is left out."""
        return await self._admin._connections(group)

    async def group_states(self, brokers: Collection[BrokerInfo] = ()) -> dict[str, GroupStates]:
        """A `GroupStates` for each broker group that runs, or for those of `brokers`."""
        return await self._admin._group_states(brokers)

    async def introduce_groups(self, topic: str, new_masters: Collection[str]) -> None:
        """Give the topic's stopped consumer groups an offset at these masters, which have just got the topic. A failure is only logged."""
        await introduce_groups(self._instance, self._admin._groups, topic, new_masters)
        self._instance.forget_route(topic)  # a file may have thousands of topics, and each cached route is fetched again and again

    async def move_offsets(self, group: str, route: TopicRoute, targets: Mapping[MessageQueue, int]) -> None:
        """Move a consumer group to these offsets in the queues of the route's topic, forward or back."""
        await OffsetReset(self._instance, group, route, ms=-1, force=True).move(targets)

    # --- users

    def access_of_group(self, brokers: Callable[[], Awaitable[Sequence[BrokerInfo]]]) -> Access:
        """An `Access` for the users of only one broker group. `brokers` returns its members."""
        return Access(self._instance, brokers, one_group=True)


async def configured_users(access: Access) -> set[str]:
    """The users from the masters' configurations, which no request can change. Apache's brokers name none."""
    return await access._configured_users()


async def users_by_group(access: Access, user: str | None = None) -> tuple[dict[str, GroupUsers], list[str]]:
    """The users of each broker group whose master answers, with the permissions of `user`, and the names of the other groups."""
    return await access._by_group(user)


def note_changes(access: Access) -> ChangeNotes:
    """Return the notes that all later changes of `access` add to."""
    access._notes = ChangeNotes()
    return access._notes


async def update_acl(access: Access, subject: str, acl: AclInfo) -> None:
    """Add or replace several policy entries of a subject, with one request to each broker group."""
    await access._change(None, RequestCode.AUTH_UPDATE_ACL, {"subject": subject}, acl)
