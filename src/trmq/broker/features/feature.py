"""`Feature`: a part of the broker that keeps its state in a system queue. One line in `OpenStore._add_features` registers it.

    put ─▶ put_hook ─▶ the feature's topic ─▶ arrived ─▶ run ─▶ records in other queues

A feature lives as long as the open store, in any role. Only the working master calls `run`, so only there may it append in the background.
The log must be enough for `run` to find its state again: after a restart, a truncation or a failover, and after a full disk.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import NamedTuple, TypeVar

import attrs
import trio

from trmq.broker.base.commit.batcher import WriteBatcher
from trmq.broker.base.latest import Latest
from trmq.broker.base.master_work import with_room
from trmq.broker.services.access.guard import Guard
from trmq.broker.services.clients.disputes import Disputes
from trmq.broker.services.clients.holders import Holders
from trmq.broker.services.clients.holds import HoldDriver
from trmq.broker.services.clients.registry import Clients
from trmq.broker.services.start_times import StartTimes
from trmq.broker.services.stats import BrokerStats
from trmq.broker.services.write.disk_full import DiskFullReporter
from trmq.broker.services.write.kernel_writer import KernelWriter
from trmq.broker.services.write.put_hooks import Encoded, PutHooks, PutRequest
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.config import BrokerConfig
from trmq.log import Put, Store, StoreService
from trmq.log.commitlog.parse import Scanned
from trmq.remoting import Connection
from trmq.replica.standing.group_file import GroupFile

NOTHING = 1 << 63
"""The log offset from which a feature needs the log if it needs none of it."""
HEAD_START_S = 0.5
"""A new master leaves this time to its slaves' connections and its first sends, before it begins work that grows with the store."""
FEW_RECORDS = 1000
"""Reading at most this many records delays neither the slaves nor the first sends, so it needs no head start."""
READS_OF_A_RECORD = 4
"""For `give_head_start`, a record that leads to a queue or to the key index counts as this many records."""


class RoundServices(NamedTuple):
    """What a feature may use of one round."""

    start_times: StartTimes
    kernel_writer: KernelWriter | None


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BrokerServices:
    """What a feature may use of the broker. `OpenStore` and `BrokerProcess` say when each of these parts is valid."""

    current_config: Callable[[], BrokerConfig]
    now_ms: Callable[[], int]
    """The group's clock, ms since 1970."""
    metadata: Metadata
    topics: TopicTable
    groups: GroupTable
    offsets: OffsetTable
    deleted: DeletedTopics
    clients: Clients[Connection]
    holds: HoldDriver[Connection]
    holders: Holders
    disputes: Disputes
    guard: Guard
    stats: BrokerStats
    disk_full: DiskFullReporter
    group_file: GroupFile
    store: Store
    store_service: StoreService
    batcher: WriteBatcher
    put_hooks: PutHooks
    unsure: Callable[[], bool]
    """Whether the queues may show records that a failover can remove."""
    commit: Callable[[], Awaitable[None]]
    """Writes all appended records. Raises `DiskFull`; then none of them is stored."""
    put: Callable[[PutRequest], Put]
    """This and the next two are the methods of the store's `Appender`."""
    put_as_it_is: Callable[[PutRequest], Put]
    put_encoded: Callable[[Encoded], Put]
    round: Latest[RoundServices]
    """A feature's `run` and the handlers that call a feature are always within a round."""

    @property
    def config(self) -> BrokerConfig:
        """The configuration in effect. An admin command or a new role replaces it, so read it at each use."""
        return self.current_config()

    @property
    def is_slave(self) -> bool:
        return self.current_config().is_slave


class Feature:
    """The base class of the features. The broker calls these methods, and a subclass overrides those that it needs."""

    topic = ""
    """Its system topic. No client may send to it. A new one begins with `rmq_sys_`."""
    properties: frozenset[str] = frozenset()
    """The message properties that ask for `put_hook`."""
    private_properties: frozenset[str] = frozenset()
    """The properties that it changes or removes when it copies a message out of `topic`. The kernel leaves such a copy to Python."""

    def __init__(self, broker: BrokerServices) -> None:
        self.broker = broker
        self.working = False
        """True from `start` until `stop` or the end of the round."""
        self.fills_the_log = False
        """Its waiting records take most of the log of a full disk, so their copies would free little."""
        self._scope = trio.CancelScope()
        self._ended: trio.Event | None = None
        self._asked = trio.Event()

    # --- the write path; these must be cheap, and must not wait

    def put_hook(self, request: PutRequest) -> PutRequest | None:
        """Return the message to store instead of `request`, or None to leave it. Raises a `TrmqError` to refuse the message.

        It also gets the messages that ask only for the hooks of other features.
        """
        return None

    def arrived(self, queue_id: int, max_offset: int) -> None:
        """Records of `topic` can be read now. The store calls this in the middle of a commit, also on a slave."""

    def refused(self) -> None:
        """The disk had no room: the records that were appended since the last commit are gone."""

    # --- the master's work

    async def run(self) -> None:
        """Do the feature's background work on the master.

        After `DiskFull` or `WouldBlock` it is called again, when the disk may be ready. A child task needs its own `with_room` for that.
        Any other error stops the broker.
        """

    async def give_head_start(self, records: int) -> None:
        """Wait `HEAD_START_S`, or until `end_head_start`. Call this before `run` reads this many records. A few records need no wait.

        A new master's first ack takes dozens of steps, and each of them would wait for one step of the reading.
        """
        if records > FEW_RECORDS:
            with trio.move_on_after(HEAD_START_S):
                await self._asked.wait()

    def end_head_start(self) -> None:
        """End the wait in `give_head_start`, because a request waits for this feature."""
        self._asked.set()

    def start(self, nursery: trio.Nursery) -> None:
        """Start `run` in a task of `nursery`, for one round as the master."""
        self.working = True
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._asked = trio.Event()
        nursery.start_soon(self._supervise, self._ended)

    async def _supervise(self, ended: trio.Event) -> None:
        try:
            with self._scope:
                await trio.lowlevel.checkpoint_if_cancelled()
                await with_room(self.run)
        finally:
            self.working = False
            ended.set()

    def stop(self) -> None:
        """Cancel `run`: this master was replaced, or hands over. A shielded commit that has begun is finished."""
        self.working = False
        self._scope.cancel()

    async def stopped(self) -> None:
        """Stop, and return when the state agrees with all appended records."""
        self.stop()
        if self._ended is not None:
            await self._ended.wait()

    # --- the two ends of the log

    async def truncating(self, at: int, tail: Iterable[Scanned]) -> None:
        """The log of this slave is about to end at `at`. Lower what the feature keeps in tables: they are written next."""

    def needed_from(self) -> int:
        """The log offset of the oldest record that waits. A slave without a master keeps the log from there on."""
        return NOTHING

    async def kept_from(self, wanted: int) -> int:
        """Retention wants to remove the log below `wanted`. Returns the lowest log offset that must stay even on a full disk."""
        return NOTHING

    def disk_is_filling(self) -> None:
        """Retention may soon want to remove the oldest file of the log."""

    async def copied_out(self, end: int) -> bool:
        """A master is about to remove the log below `end`. Copy what must survive, and return whether that part may go."""
        return True

    def report(self) -> dict[str, str]:
        """Its keys of GET_BROKER_RUNTIME_INFO."""
        return {}


F = TypeVar("F", bound=Feature)


class Features:
    """The features of one open store, in the order of their put hooks."""

    def __init__(self, broker: BrokerServices) -> None:
        self._broker = broker
        self._all: list[Feature] = []

    def __iter__(self) -> Iterator[Feature]:
        return iter(self._all)

    def add(self, make: Callable[[BrokerServices], F]) -> F:
        """Create a feature, and register its put hook if it names `properties`."""
        self._all.append(feature := make(self._broker))
        if feature.properties:
            self._broker.put_hooks.add(feature.put_hook, feature.properties)
        return feature

    def stop(self) -> None:
        for feature in self:
            feature.stop()

    async def stopped(self) -> None:
        self.stop()
        for feature in self:
            await feature.stopped()
