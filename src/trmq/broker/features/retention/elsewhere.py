"""A master asks the cluster's other broker groups, its *siblings*, which consumer groups subscribe to their topics.

A consumer group subscribes only at the brokers that have its topic while it runs. So a broker group that gets the topic later, or that was
down, does not know the stopped group, and would delete its messages.

* The answers stay in memory (`SubscribersElsewhere`), so a group that is deleted everywhere stays deleted.
* If a sibling's master no longer answers, this master records that sibling's subscribers as its own. The sibling may never return.
* A *silent* sibling may have subscribers that this master has never heard of. Age then deletes no log file, but a filling disk does. So no
  send is refused because a sibling is away.

Apache's broker and trmq 0.5 answer with their table of offsets. They keep no message for a group, so their groups keep none here either
until they return. They then start at the first message.

Upholds P-MOV-5 and P-OWED-1.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from math import inf

import attrs
import msgspec
import trio

from trmq.broker.base.turns import finished
from trmq.broker.features.feature import BrokerServices
from trmq.broker.services.cluster.cluster_lookup import cluster_info
from trmq.broker.tables.offsets import BEGAN_MAX
from trmq.common import client_times
from trmq.errors import RemoteRefused, TrmqError
from trmq.remoting import RemotingClient
from trmq.runtime.signals import Broadcast, Signal, paced
from trmq.wire.bodies import decode_table
from trmq.wire.bodies.group import ConsumerOffsetWrapper
from trmq.wire.codes import RequestCode, is_denied
from trmq.wire.command import Command
from trmq.wire.retention import GetSubscribers, GetSubscribersResponse

from .subscribers import PAGE_KEYS, is_listed

logger = logging.getLogger("trmq.broker")

ASK_AGAIN_S = 60.0
SOON_S = 5.0
"""The pause between two inquiries while retention wants to delete."""
FRESH_S = 1.0
"""A choice of a topic's first group trusts answers of this age, and waits this long for newer ones."""
PAGE_BYTES_MAX = 1 << 20
SILENT_LONG_S = 600.0
"""A sibling that is silent for longer gets a warning."""


@attrs.define
class Sibling:
    """What this master knows of another broker group."""

    name: str
    digest: str = ""
    """Of the last list that its master has sent."""
    lists_subscribers: bool = True
    """False for Apache's broker, for trmq 0.5, and if it refuses this broker."""
    silent_since: float | None = None
    """None if its master has answered the last inquiry."""
    has_warned: bool = False


class Elsewhere:
    """Runs the inquiries of one master. It lives as long as the open store, and each round begins without any answer."""

    def __init__(self, broker: BrokerServices) -> None:
        self._broker = broker
        self._known = broker.offsets.elsewhere
        self._siblings: dict[str, Sibling] | None = None
        """None until a name server has answered."""
        self._has_asked = False
        self._deletions = 0
        """The value of `DeletedTopics.changes` for which the siblings' digests hold."""
        self._wanted = Signal()
        self._urgent = Signal()
        self._inquired = Broadcast()
        self._fresh_at = -inf
        """When the last inquiry ended, or a caller gave up waiting for one."""
        self._is_cleaner_waiting = False

    def begin_round(self) -> None:
        self._known.clear()
        self._siblings = None
        self._has_asked = False

    def lets_delete(self, *, needs_room: bool) -> bool:
        """Whether this master knows enough of the subscribers to delete a log file. The call also brings the next inquiry forward."""
        if not self._broker.config.namesrv_addresses:
            return True
        if self._siblings != {}:
            self._wanted.set()
        self._is_cleaner_waiting = not (self._has_asked and (needs_room or self._has_heard_all()))
        return not self._is_cleaner_waiting

    def _has_heard_all(self) -> bool:
        return self._siblings is not None and all(one.silent_since is None for one in self._siblings.values())

    @property
    def is_stale(self) -> bool:
        """Whether a sibling may have subscribers that this master has not heard of yet."""
        return bool(self._broker.config.namesrv_addresses) and self._siblings != {} and trio.current_time() > self._fresh_at + FRESH_S

    async def refresh(self) -> None:
        """Ask the siblings now, but do not wait long for them."""
        self._urgent.set()
        self._wanted.set()
        with trio.move_on_after(FRESH_S):
            await self._inquired.wait()
        self._fresh_at = trio.current_time()

    async def run(self, remoting: RemotingClient) -> None:
        """Ask the siblings again and again, until cancelled. Only a master calls this."""
        asked_all_at = -inf
        while True:
            asks_all = trio.current_time() >= asked_all_at + ASK_AGAIN_S
            if asks_all:
                asked_all_at = trio.current_time()
            await self._inquire(remoting, asks_all)
            if self._is_cleaner_waiting and (not self._has_asked or self._has_heard_all()):
                self._is_cleaner_waiting = False
                self._broker.store_service.cleaner.wake()
            self._has_asked = True
            self._fresh_at = trio.current_time()
            self._inquired.notify_all()
            with trio.move_on_after(SOON_S):
                await self._urgent.wait()
            with trio.move_on_after(max(0, asked_all_at + ASK_AGAIN_S - trio.current_time())):
                await self._wanted.wait()

    async def _inquire(self, remoting: RemotingClient, asks_all: bool) -> None:
        """Ask each sibling once. Without `asks_all`, spare those that cannot say that nothing has changed."""
        members = await self._members(remoting)
        if members is None:
            return
        former = self._siblings or {}
        siblings = self._siblings = {name: former.get(name) or Sibling(name, silent_since=trio.current_time()) for name in members}
        # A deletion here removes keys that a sibling may still list, for example those of a topic that moves away and comes back.
        if self._deletions != self._broker.deleted.changes:
            self._deletions = self._broker.deleted.changes
            for sibling in siblings.values():
                sibling.digest = ""
        async with trio.open_nursery() as nursery:
            for name, sibling in siblings.items():
                if asks_all or sibling.lists_subscribers:
                    nursery.start_soon(self._ask_sibling, remoting, sibling, members[name])
        silent = {name for name, sibling in siblings.items() if sibling.silent_since is not None}
        gone = former.keys() - siblings.keys()
        if silent or gone:
            await self._take_over(silent, gone)

    async def _members(self, remoting: RemotingClient) -> dict[str, dict[str, int]] | None:
        """Sibling -> address -> broker id, as any name server lists them, also the siblings that are down. None if none answers."""
        config = self._broker.config
        found: dict[str, dict[str, int]] = {}
        answered = []

        async def ask(name_server: str) -> None:
            if (info := await cluster_info(remoting, name_server, with_down=True)) is not None:
                answered.append(name_server)
                for name, other in info.broker_addr_table.items():
                    if other.cluster == config.broker_cluster_name and name != config.broker_name:
                        found.setdefault(name, {}).update({address: broker_id for broker_id, address in other.broker_addrs.items()})

        async with trio.open_nursery() as nursery:
            for name_server in config.namesrv_addresses:
                nursery.start_soon(ask, name_server)
        return found if answered else None

    async def _ask_sibling(self, remoting: RemotingClient, sibling: Sibling, members: Mapping[str, int]) -> None:
        """Ask the sibling's master, or else the first slave that answers."""
        for address in sorted(members, key=members.__getitem__):
            with suppress(TrmqError, OSError, msgspec.DecodeError):
                if await self._ask_member(remoting, sibling, address, is_listed_as_master=members[address] == 0):
                    sibling.silent_since = None
                    return
                break
        if sibling.silent_since is None:
            sibling.silent_since = trio.current_time()
        if trio.current_time() > sibling.silent_since + SILENT_LONG_S and self._is_cleaner_waiting:
            self._warn(sibling, "does not answer, so expired log files stay until the disk fills: start it, or run `trmq ha retire`")

    async def _ask_member(self, remoting: RemotingClient, sibling: Sibling, address: str, *, is_listed_as_master: bool) -> bool:
        """Enter the subscribers that one broker lists, and return whether it is the master. Raises if it gives no whole list."""
        answer = await _ask(remoting, address, GetSubscribers(sibling.digest, 0))
        if is_denied(answer.code, answer.remark):  # it would refuse each further request too
            self._warn(sibling, "refuses to name its consumer groups: give all brokers the same innerClientAuthenticationCredentials")
            sibling.lists_subscribers = False
            return True
        first = answer.header(GetSubscribersResponse)
        sibling.lists_subscribers = bool(first.trmq_digest)
        is_master = first.trmq_master_of == sibling.name if first.trmq_digest else is_listed_as_master
        if not first.trmq_digest:
            table = (await finished(decode_table(answer.body, ConsumerOffsetWrapper))).offset_table
            listed = {key: 0 async for key in paced(table) if is_listed(key)}
        elif first.trmq_digest == sibling.digest:
            return is_master
        else:
            listed = await _read_pages(remoting, address, answer, first)
        await self._enter(sibling.name, listed, is_complete=is_master)  # a slave may be new, and lack keys
        sibling.digest = first.trmq_digest if is_master else ""
        return is_master

    async def _enter(self, name: str, listed: Mapping[str, int], *, is_complete: bool) -> None:
        """Enter the keys of a sibling that this broker has not recorded itself. A complete list replaces the former one."""
        offsets = self._broker.offsets
        known = self._known
        async for key, since_ms in paced(listed.items()):
            if key not in offsets.began and key not in offsets.table and (key in known.table or len(known.table) < BEGAN_MAX):
                if since_ms and not known.is_owed(key):
                    offsets.needed_again.add(key.rpartition("@")[0])
                known.add(key, name, since_ms)
        async for key in paced(list(known.table) if is_complete else ()):
            if key not in listed:
                known.remove(key, name)

    async def _take_over(self, silent: set[str], gone: set[str]) -> None:
        """Record the subscribers of these siblings in the table of offsets, as far as this broker has their topics."""
        broker = self._broker
        known = self._known
        async for key in paced(list(known.table)):
            topic, _, group = key.rpartition("@")
            names = known.table.get(key, {}).keys() & (silent | gone)
            if names and topic in broker.topics:
                if known.is_owed(key):
                    broker.groups.find(group)  # so that an operator finds it in the list of groups
                broker.offsets.begin(group, topic)
            for name in names & gone:
                known.remove(key, name)

    def _warn(self, sibling: Sibling, problem: str) -> None:
        if not sibling.has_warned:
            sibling.has_warned = True
            logger.warning("this broker keeps messages for the subscribers of other broker groups, but %s %s", sibling.name, problem)


async def _ask(remoting: RemotingClient, address: str, header: GetSubscribers) -> Command:
    """Returns a success, or a refusal by access control. Raises for anything else."""
    answer = await remoting.request(address, RequestCode.GET_ALL_CONSUMER_OFFSET, header, timeout=client_times.TIMEOUT_S)
    if answer.code and not is_denied(answer.code, answer.remark):
        raise RemoteRefused(answer.code, answer.remark or "")
    return answer


async def _read_pages(remoting: RemotingClient, address: str, answer: Command, first: GetSubscribersResponse) -> dict[str, int]:
    """Read a whole list, of which `answer` has the first page."""
    listed: dict[str, int] = {}
    for number in range(min(first.trmq_pages, BEGAN_MAX // PAGE_KEYS)):
        if number:
            answer = await _ask(remoting, address, GetSubscribers(first.trmq_digest, number))
        if answer.header(GetSubscribersResponse).trmq_digest != first.trmq_digest or len(answer.body) > PAGE_BYTES_MAX:
            raise RemoteRefused(answer.code, "the list of subscribers has changed between two pages")
        listed |= msgspec.json.decode(answer.body, type=dict[str, int])
    return listed
