"""Asks the cluster's other broker groups since when a consumer group reads a topic, so that the group skips no backlog here.

A consumer group's *start* is its first offset in a queue. A group that was stopped while its topic came to this broker group looks new
here, and would start at the end of each queue. So before a start skips messages, the broker asks the other broker groups. If one is silent,
the start is *provisional* (`tables.offsets`). The master then asks again at the group's heartbeats, and moves the start back if the group
turns out to be older. trmq's `Consumer` asks the brokers itself.

Apache's broker asks nobody (ref:client#5). Upholds P-MOV-5.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

import attrs
import trio

from trmq.broker.services.clients.holds import HoldDriver
from trmq.broker.tables.offsets import BEGAN_MAX, OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.common import client_times
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError, TrmqError
from trmq.host import WouldBlock
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.remoting import Connection, RemotingClient
from trmq.runtime.signals import paced
from trmq.wire.codes import RequestCode, ResponseCode, is_denied
from trmq.wire.headers.pull import BEGAN_MS

from .cluster.cluster_lookup import cluster_info

logger = logging.getLogger("trmq.broker")

# The time limits for an inquiry, and for saving a provisional start. Together they stay below the consumer's timeout: it waits meanwhile,
# and some clients take a timeout for "no offset".
ASK_S = client_times.TIMEOUT_S / 2
SAVE_S = client_times.TIMEOUT_S / 3

GOOD_FOR_S = 10.0
"""How long the result of an inquiry is kept. So one inquiry serves all queues that a group starts together."""
ASKING_MAX = 32
"""The most inquiries that send requests at the same time."""
RECENT_MAX = 10_000
"""The most inquiries that are running or kept."""
CLOCKS_APART_MS = 2_000
"""A new group reaches all brokers at once. A time that is earlier by less than this is no evidence of an older group."""
ANSWERS = ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND


class StartUnknown(WouldBlock):
    """The start of a consumer group is not decided yet, because an inquiry or a save is under way.

    Wait in a job, so that the connection's other requests go on.
    """


@attrs.define
class Inquiry:
    """Asks all brokers of the other broker groups since when `group` reads `topic`. The sets have the names of these broker groups."""

    group: str
    topic: str
    ended: trio.Event = attrs.Factory(trio.Event)
    listed: set[str] | None = None
    """The broker groups that any name server lists. None until each name server has answered or failed, and if none has answered.

    One answer is not enough, because a name server that has just started may lack a group.
    """
    heard: set[str] = attrs.Factory(set)
    """The broker groups of which any broker has answered."""
    certain: set[str] = attrs.Factory(set)
    """The broker groups whose master has answered, or of which a slave knows a time. A slave that knows none may be new."""
    earliest_ms: float = math.inf
    """The earliest time that a broker has reported. Infinity if none knows the group."""
    is_saved: dict[int, bool] = attrs.Factory(dict)
    """By queue id: whether the next master would know that the start is provisional."""

    def is_covered_by(self, names: set[str]) -> bool:
        """Whether the other broker groups are known, and all of them are among `names`."""
        return self.listed is not None and self.listed <= names

    async def run(self, client: RemotingClient, config: BrokerConfig) -> None:
        """Get the brokers from the name servers, and ask each one. Returns when all groups are certain, or all requests have ended."""
        fields = {"consumerGroup": self.group, "topic": self.topic, "queueId": "0", BEGAN_MS: ""}
        asked = set[str]()
        lists: list[set[str]] = []

        async def ask_name_server(name_server: str) -> None:
            if (info := await cluster_info(client, name_server, with_down=True)) is None:
                return
            lists.append(listed := set[str]())
            for name, other in info.broker_addr_table.items():
                if other.cluster == config.broker_cluster_name and name != config.broker_name:
                    listed.add(name)
                    for broker_id, address in other.broker_addrs.items():
                        if address not in asked:
                            asked.add(address)
                            nursery.start_soon(ask_broker, name, broker_id, address)

        async def ask_broker(name: str, broker_id: int, address: str) -> None:
            with suppress(TrmqError, OSError):
                answer = await client.request(address, RequestCode.QUERY_CONSUMER_OFFSET, fields, timeout=ASK_S)
                # A refusal counts as an answer without a time, because that broker would refuse each further request too.
                if is_denied(answer.code, answer.remark):
                    text = (
                        "broker group %s refuses to say since when consumer group %s reads topic %s, so the consumers may skip a backlog "
                        "at this broker: %s"
                    )
                    logger.warning(text, name, self.group, self.topic, "give all brokers the same innerClientAuthenticationCredentials")
                elif answer.code not in ANSWERS:
                    return
                self.heard.add(name)
                if knows := (began := answer.ext.get(BEGAN_MS, "")[:18]).isdecimal():
                    self.earliest_ms = min(self.earliest_ms, int(began))
                if knows or broker_id == 0:
                    self.certain.add(name)
                end_if_certain()

        def end_if_certain() -> None:
            if self.is_covered_by(self.certain):
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            async with trio.open_nursery() as listing:
                for name_server in config.namesrv_addresses:
                    listing.start_soon(ask_name_server, name_server)
            self.listed = set[str]().union(*lists) if lists else None
            end_if_certain()


class StartTimes:
    """Runs the inquiries of one round, and corrects provisional starts.

    What it learns goes into the table of offsets, so it outlasts restarts and failovers.
    """

    def __init__(
        self,
        *,
        config: Callable[[], BrokerConfig],
        now_ms: Callable[[], int],
        offsets: OffsetTable,
        topics: TopicTable,
        holds: HoldDriver[Connection],
        store: Store,
        offset_by_time: Callable[[str, int, int], int],
        check_committed: Callable[[], None],
        confirmed: Callable[[str, float], Awaitable[None]],
        nursery: trio.Nursery,
        remoting: RemotingClient,
    ) -> None:
        """`check_committed` raises while the queues must not be read. `confirmed` is the round's `Changes.confirmed`."""
        self._config = config
        self._now_ms = now_ms
        self._offsets = offsets
        self._topics = topics
        self._holds = holds
        self._store = store
        self._offset_by_time = offset_by_time
        self._check_committed = check_committed
        self._confirmed = confirmed
        self._nursery = nursery
        self._remoting = remoting
        self._recent: dict[tuple[str, str], Inquiry] = {}
        self._asking = trio.CapacityLimiter(ASKING_MAX)

    def before_skip(self, group: str, topic: str, queue_id: int) -> None:
        """Check that a group without an offset may start behind a queue's first message. It may if this returns.

        Raises `StartUnknown` if the caller must wait, and then find the group's start again. Raises `RemoteProtocolError` if a broker group
        is silent, and the start could not be corrected later, as at a slave.
        """
        if not self._config().namesrv_addresses:
            return
        inquiry = self._inquiry(group, topic)
        # A slave loses the time with each snapshot of its master's offsets. If it has to enter the time again, the caller's start is stale.
        if not inquiry.ended.is_set() or (self._config().is_slave and self._take_time(inquiry)):
            raise StartUnknown(inquiry.ended.wait)
        if inquiry.is_covered_by(inquiry.heard if self._config().is_slave else inquiry.certain):
            return
        # A broker group has given no certain answer. A master lets the group start all the same, after it has saved the start as
        # provisional.
        if not self._config().is_slave and queue_id not in inquiry.is_saved:
            raise StartUnknown(partial(self._save_provisional, inquiry, queue_id))
        if not inquiry.is_saved.get(queue_id):
            remark = (
                f"this broker cannot learn whether consumer group {group} is new, so it gives the consumer no start offset yet, because "
                "a start now might skip the group's backlog: start the brokers and name servers that are down"
            )
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_BUSY)

    async def _save_provisional(self, inquiry: Inquiry, queue_id: int) -> None:
        """Mark the start in this queue as provisional, and wait until that is confirmed. The outcome goes into `inquiry.is_saved`.

        The next master must know the mark: the consumer outlives a crash of this master, and commits its start to the next one.
        """
        table = self._offsets
        group = inquiry.group
        topic = inquiry.topic
        if len(table.provisional) < BEGAN_MAX:
            table.note_provisional(f"{topic}@{group}", queue_id, table.since_ms(group, topic) or self._now_ms())
            with trio.move_on_after(SAVE_S), suppress(TrmqError):
                await self._confirmed(table.path, SAVE_S / 2)
                inquiry.is_saved[queue_id] = True
        inquiry.is_saved.setdefault(queue_id, False)

    def ask_again(self, group: str, topics: Iterable[str]) -> None:
        """Begin an inquiry for each of these topics in which the group's start is provisional. A master calls this at a heartbeat."""
        for topic in topics if self._offsets.provisional else ():
            if f"{topic}@{group}" in self._offsets.provisional and len(self._recent) < RECENT_MAX:
                self._inquiry(group, topic)

    def _inquiry(self, group: str, topic: str) -> Inquiry:
        """The running or recent inquiry for this group and topic, or a new one. Raises `RemoteProtocolError` at `RECENT_MAX`."""
        if (inquiry := self._recent.get((group, topic))) is None:
            if len(self._recent) >= RECENT_MAX:
                raise RemoteProtocolError("too many new consumer groups start at once: try again later", ResponseCode.SYSTEM_BUSY)
            inquiry = self._recent[group, topic] = Inquiry(group, topic)
            self._nursery.start_soon(self._inquire, inquiry)
        return inquiry

    async def _inquire(self, inquiry: Inquiry) -> None:
        """The task of one inquiry: ask, enter the time into the table, and keep the result for `GOOD_FOR_S`.

        A master also corrects the provisional starts. It makes them final if all broker groups are certain.
        """
        table = self._offsets
        group = inquiry.group
        topic = inquiry.topic
        try:
            with trio.move_on_after(ASK_S):
                async with self._asking:
                    await inquiry.run(self._remoting, self._config())
            self._take_time(inquiry)
        finally:
            inquiry.ended.set()
        if not self._config().is_slave and (since_ms := table.since_ms(group, topic)) is not None:
            with suppress(TrmqError):  # the start stays provisional until the queue can be read
                self._check_committed()
                await self.go_back(group, topic, since_ms, CLOCKS_APART_MS)
                if inquiry.is_covered_by(inquiry.certain):
                    table.settle(key := f"{topic}@{group}", list(table.provisional.get(key, ())))
        await trio.sleep(GOOD_FOR_S)
        del self._recent[group, topic]

    def _take_time(self, inquiry: Inquiry) -> bool:
        """Enter the inquiry's time into the table of offsets, if it is clearly earlier than the known one.

        True if the table has changed.
        """
        table = self._offsets
        group = inquiry.group
        topic = inquiry.topic
        known_ms = table.since_ms(group, topic)
        if topic in self._topics and inquiry.earliest_ms < (known_ms or math.inf) - CLOCKS_APART_MS:
            table.begin(group, topic, int(inquiry.earliest_ms))
        return table.since_ms(group, topic) != known_ms

    async def go_back(self, group: str, topic: str, earlier_ms: int, margin_ms: int) -> None:
        """Reset each queue whose provisional start has skipped messages since `earlier_ms`. That makes the start final.

        A queue stays as it is unless its start is more than `margin_ms` later than `earlier_ms`. A slave resets nothing. Raises `Damaged`.
        """
        if self._config().is_slave:
            return
        table = self._offsets
        key = f"{topic}@{group}"
        skipped = {}
        if topic in self._topics.mappings:  # a static topic's group has logical offsets
            return
        async for queue_id, since_ms in paced(table.provisional.get(key, {}).copy().items()):
            if since_ms > earlier_ms + margin_ms:
                first = await loaded(self._store.disk, partial(self._skipped, topic, queue_id, earlier_ms, since_ms), is_patient=False)
                if first is not None:
                    skipped[queue_id] = first
        # Other requests were served meanwhile. They may have made a start final, or moved its offset further back.
        still = table.provisional.get(key, {})
        at = table.queues_of(group, topic)
        if moved := {queue_id: first for queue_id, first in skipped.items() if queue_id in still and first < at.get(queue_id, math.inf)}:
            logger.warning(
                "consumer group %s subscribed to topic %s earlier than this broker knew: its offsets in %d queues are moved back to the "
                "skipped messages, so the group receives these messages now, and the later ones again",
                group,
                topic,
                len(moved),
            )
            table.reset_all(group, topic, moved)
            for queue_id, first in moved.items():
                self._holds.arrived(topic, queue_id, first)

    def _skipped(self, topic: str, queue_id: int, earlier_ms: int, since_ms: int) -> int | None:
        """The offset of the first message since `earlier_ms`, if that message is older than `since_ms`. Otherwise None."""
        first, start = (self._offset_by_time(topic, queue_id, ms) for ms in (earlier_ms, since_ms))
        return first if first < start else None
