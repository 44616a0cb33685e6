"""Creates a topic in all groups of `trmq serve --groups`, when a send has created it in one of them.

Otherwise the topic would stay on the brokers that got a send before the producer's next query for the route. The broker writes a line to
its standard output, and the supervisor copies it to the standard input of the other brokers, its *siblings*. These pipes need no
certificate, user or admin port. A broker that is a slave passes the topic on to its master.

    created TOPIC QUEUES PERM SYSFLAG
"""

from __future__ import annotations

import logging
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, Protocol

import trio

from trmq.errors import TrmqError
from trmq.message import AUTO_CREATE_TOPIC, DLQ_PREFIX, RETRY_PREFIX
from trmq.remoting import RemotingClient, parse_address
from trmq.runtime.signals import Signal
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.admin import IF_ABSENT
from trmq.wire.signature import referral

from .pipes import write_output

if TYPE_CHECKING:
    from trmq.broker.base.transitions import Transitions
    from trmq.broker.services.cluster.registration import Registration
    from trmq.broker.tables.topics import TopicTable
    from trmq.config import BrokerConfig
    from trmq.host import Host
    from trmq.replica.standing.assignment import Failover
    from trmq.wire.bodies.route import TopicConfig

logger = logging.getLogger("trmq.cli")

CREATED = "created "
AGAIN_S = 0.5
"""The pause between two tries to create a topic."""
REFUSALS_MAX = 10
"""A master that is handing over refuses for a moment. One that refuses a topic this often has another reason."""


class NewTopic(NamedTuple):
    name: str
    queue_count: int
    perm: int
    sys_flag: int


class Sibling(Protocol):
    """What this module uses of a broker: its topics, and the state that tells whether it may change them now."""

    config: BrokerConfig
    host: Host
    is_slave: bool
    registration: Registration
    rounds: Transitions
    topics: TopicTable

    @property
    def failover(self) -> Failover | None: ...


class Siblings:
    """A supervised broker's end of the pipes: announces the topics that sends create here, and creates those of the other groups.

    The supervisor writes to this broker only after its boot line.
    """

    def __init__(self) -> None:
        self.orphaned = trio.Event()
        """Set when standard input has ended: the supervisor is gone."""
        self._rest = b""
        """The incomplete last line of standard input."""
        self._unsent: deque[bytes] = deque()
        """Lines that wait for standard output. `_due` wakes their writer."""
        self._due = Signal()
        self._wanted: deque[NewTopic] = deque()
        """Topics of other groups that this group has yet to create. `_arrived` wakes `serve`."""
        self._arrived = Signal()

    async def serve(self, broker: Sibling) -> None:
        """Announce this broker's new topics, and create those of the other groups one after the other, until cancelled."""
        broker.topics.on_first_send = self._created
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_lines)
            client = RemotingClient(broker.host, nursery, credentials=broker.config.inner_credentials)
            while True:
                await self._arrived.wait()
                while self._wanted:
                    await create_in_group(broker, client, self._wanted.popleft())

    async def _write_lines(self) -> None:
        with suppress(OSError):  # the supervisor is gone, so this broker is about to stop; Windows calls that EINVAL
            while True:
                await self._due.wait()
                while self._unsent:
                    await write_output(self._unsent.popleft())

    def _created(self, topic: TopicConfig) -> None:
        """Queue the line that announces a topic which a send has created in this broker."""
        if not topic.topic_name.startswith((RETRY_PREFIX, DLQ_PREFIX)):  # each broker makes these when it needs them
            self._unsent.append(f"{CREATED}{topic.topic_name} {topic.write_queue_nums} {topic.perm} {topic.topic_sys_flag}\n".encode())
            self._due.set()

    def received(self, data: bytes) -> None:
        """Take bytes from standard input, and queue the topic of each complete line. Empty `data` is the end of the input."""
        if not data:
            self.orphaned.set()
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            _, name, queue_count, perm, sys_flag = line.decode().split()
            self._wanted.append(NewTopic(name, int(queue_count), int(perm), int(sys_flag)))
            self._arrived.set()


async def create_in_group(broker: Sibling, client: RemotingClient, topic: NewTopic) -> None:
    """Create the topic in this broker's group: in its own table if it is the master, and otherwise by a request to the master.

    A topic that the group has stays as it is. This waits while the group has no master. It gives up if automatic creation is off, if the
    table is full, or after `REFUSALS_MAX` refusals.
    """
    await trio.lowlevel.checkpoint()
    refusals = 0
    while broker.config.auto_create_topic_enable and not broker.topics.full and topic.name not in broker.topics:
        if takes_changes(broker):
            broker.topics.create(*topic)
            return
        if master := _master_of(broker):
            # The master may have died. A later try reaches it or its successor.
            with suppress(TrmqError, OSError):
                answer = await _create_at(client, master, topic)
                if answer.code == ResponseCode.SUCCESS:
                    return
                if (refusals := refusals + 1) == REFUSALS_MAX:
                    logger.warning("the master refuses the new topic %s (%s): run `trmq topic create` for it", topic.name, answer.remark)
                    return
        await trio.sleep(AGAIN_S)


def takes_changes(broker: Sibling) -> bool:
    """Whether this broker is a serving master that may create a topic now.

    A master that is handing over may not. It has paused its log, so its successor would not learn of the topic.
    """
    rule = None if broker.failover is None else broker.failover.serving.rule
    is_leaving = rule is not None and (rule.draining or rule.over)
    return bool(broker.rounds.serving) and not broker.is_slave and not is_leaving


def _master_of(broker: Sibling) -> str:
    """The address of a slave's master, or ""."""
    if not broker.is_slave:
        return ""
    if broker.failover is not None:
        return broker.failover.assignment.master
    return "" if broker.registration.master is None else broker.registration.master[0]


async def _create_at(client: RemotingClient, master: str, topic: NewTopic) -> Command:
    """Ask the master to create the topic, unless it has it. Returns the last answer, which is SUCCESS in both cases.

    The slave's table may be behind, and a master that ignores `IF_ABSENT` would change a topic that it has. So this looks the topic up
    first.
    """
    known = await _ask(client, master, RequestCode.GET_TOPIC_CONFIG, {"topic": topic.name})
    if known.code != ResponseCode.TOPIC_NOT_EXIST:
        return known
    fields = {"topic": topic.name, "defaultTopic": AUTO_CREATE_TOPIC, "topicFilterType": "SINGLE_TAG", "order": "false"}
    fields |= {"readQueueNums": str(topic.queue_count), "writeQueueNums": str(topic.queue_count)}
    fields |= {"perm": str(topic.perm), "topicSysFlag": str(topic.sys_flag), IF_ABSENT: "true"}
    return await _ask(client, master, RequestCode.UPDATE_AND_CREATE_TOPIC, fields)


async def _ask(client: RemotingClient, master: str, code: int, fields: dict[str, str]) -> Command:
    """Send a request to the master. If the master refers it to its adminListenPort, repeat it there."""
    answer = await client.request(master, code, fields)
    if (referred := referral(answer, parse_address(master))) is not None:
        answer = await client.request(referred[0], code, fields | referred[1])
    return answer
