"""Held pulls: a pull that found nothing waits here for a message in its queue, its deadline, or its connection's end.

Nothing polls. An arrival marks its queue, and the driver checks only marked queues. So idle held pulls cost nothing. One heap has all
deadlines. Entries of removed holds are skipped, and swept out when they are the majority.

A hold is *due* after an arrival or its deadline. Connections with due holds take turns, a step each. So a client with thousands of costly
filters delays mainly its own pulls. Another client waits for only one of its steps in each turn.

The kernel holds most pulls of consumers that keep up (`server.pull_runs`). It only answers them with messages. For anything else, such as
a deadline or the end of a connection, it gives them back, and they become ordinary holds.

A hold of a throttled consumer group is *parked* while it waits for its turn (`throttles`). Arrivals do not wake it. The driver serves it
only at its deadline, or when an alarm releases it.

`SuspendedPulls` is pure (deadlines are plain numbers, seconds of Trio's clock); `HoldDriver` is its one task.
Source: ref:client#4; `PullRequestHoldService`, `NotifyMessageArrivingListener`.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Iterable
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

import trio
from msgspec import Struct

from trmq.runtime.signals import Signal

if TYPE_CHECKING:
    from trmq._kernel import HeldPulls

C = TypeVar("C")
"""A connection. It must be hashable."""

QueueKey = tuple[str, int]
ANY_QUEUE = -1
"""The queue id of a held pop that takes messages from all queues of its topic."""
PARKED: QueueKey = ("", -2)
"""The key under which parked holds are kept. It names no queue, so no arrival marks them."""
GIVEN_BACK_MAX = 200
"""The most expired holds that the kernel gives back in one step. Each takes some microseconds."""


class HeldRequest(Protocol[C]):
    """A request that waits for messages. Both methods post their answer; the driver writes it to the connection."""

    def look(self, hold: Hold[C]) -> bool:
        """Try the request again, because messages have arrived. True if it is answered, False if it keeps waiting."""
        ...

    def end(self, hold: Hold[C]) -> None:
        """The deadline has passed: answer the request."""
        ...


class Hold(Struct, Generic[C], eq=False):
    """One held pull or pop.

    `offset` moves past the messages that its filter rejected, so each is checked once. `weight` is its share of `holds_max`.
    """

    conn: C
    key: QueueKey
    offset: int
    deadline: float
    request: HeldRequest[C]
    weight: int = 1
    alive: bool = True
    """False after its removal. Its entry may still be in the heap of deadlines."""
    parked: bool = False
    place: int = 0
    """Its position in the line of its throttled group. 0 until it has had to wait for a turn."""


class SuspendedPulls(Generic[C]):
    """Every held pull of a broker, by queue, by connection and by deadline.

    An *ordinary* hold is one that Python keeps, not the kernel. Each is once in `_by_queue` and once in `_by_conn`, and `_size` and
    `_weight` count exactly these holds. The two tables and `due` have no empty values. A dict of None serves as an ordered set.
    """

    def __init__(self, holds_max: int) -> None:
        self.holds_max = holds_max
        self._by_queue: defaultdict[QueueKey, dict[Hold[C], None]] = defaultdict(dict)
        self._by_conn: defaultdict[C, dict[Hold[C], None]] = defaultdict(dict)
        self._heap: list[tuple[float, int, Hold[C]]] = []
        self._order = count()
        self._size = 0
        self._weight = 0
        self.arrived: dict[QueueKey, None] = {}
        """The queues marked since `take_arrived` was called last."""
        self.marked_holds = 0
        """About as many holds as `take_arrived` would return. A queue counts each time that it is marked."""
        self.marks = 0
        """Grows whenever a held request may find new messages. While it stays the same, held pops do not repeat an empty search."""
        self.due: OrderedDict[C, OrderedDict[Hold[C], None]] = OrderedDict()
        """The holds that wait for the driver, by connection. They count against `holds_max` until they are answered."""
        self.in_kernel: HeldPulls[Any, C, Hold[C]] | None = None
        """The holds that the kernel keeps, if it serves pulls. Each counts 1 against `holds_max`."""

    def __len__(self) -> int:
        return self._size + len(self.in_kernel or ())

    @property
    def weight(self) -> int:
        """What counts against `holds_max`."""
        return self._weight + len(self.in_kernel or ())

    @property
    def kernel_holds_max(self) -> int:
        """How many holds the kernel may keep beside the ordinary ones."""
        return max(0, self.holds_max - self._weight)

    def add(self, hold: Hold[C]) -> bool:
        """Add a hold. Returns False, and adds nothing, if it would exceed `holds_max`."""
        if self._weight + len(self.in_kernel or ()) + hold.weight > self.holds_max:
            return False
        self._add(hold)
        return True

    def take_back(self, given_back: Iterable[Hold[C]]) -> None:
        """Make ordinary holds of those that the kernel gives back. The limit is not checked, because they count against it already."""
        for hold in given_back:
            self._add(hold)

    def _add(self, hold: Hold[C]) -> None:
        self._by_queue[hold.key][hold] = self._by_conn[hold.conn][hold] = None
        heapq.heappush(self._heap, (hold.deadline, next(self._order), hold))
        self._size += 1
        self._weight += hold.weight
        # Most entries are of removed holds. Without a sweep, each would stay until its deadline.
        if len(self._heap) > 64 and len(self._heap) > 2 * self._size:
            self._heap = [entry for entry in self._heap if entry[2].alive]
            heapq.heapify(self._heap)

    def remove(self, hold: Hold[C]) -> None:
        """Take a hold out of all tables but the heap. A second call does nothing."""
        if not hold.alive:
            return
        hold.alive = False
        self._size -= 1
        self._weight -= hold.weight
        key = PARKED if hold.parked else hold.key
        of_queue = self._by_queue[key]
        of_conn = self._by_conn[hold.conn]
        del of_queue[hold], of_conn[hold]
        if not of_queue:
            del self._by_queue[key]
        if not of_conn:
            del self._by_conn[hold.conn]
        if self.due and hold in self.due.get(hold.conn, ()):
            self._not_due(hold)

    def forget(self, hold: Hold[C]) -> None:
        """Remove an active hold and free its request. Its heap entry stays until the deadline and counts against no limit."""
        self.remove(hold)
        del hold.request

    def park(self, hold: Hold[C]) -> None:
        """Keep arrivals from waking this hold, until `unpark`. Its deadline still applies."""
        self._move(hold, hold.key, PARKED)
        hold.parked = True

    def unpark(self, hold: Hold[C]) -> None:
        self._move(hold, PARKED, hold.key)
        hold.parked = False
        self.marks += 1  # messages may have arrived meanwhile, and marked nothing

    def _move(self, hold: Hold[C], old: QueueKey, new: QueueKey) -> None:
        del self._by_queue[old][hold]
        if not self._by_queue[old]:
            del self._by_queue[old]
        self._by_queue[new][hold] = None

    def mark(self, topic: str, queue_id: int) -> bool:
        """Note that messages arrived. Returns True if an ordinary hold waits for them."""
        key = (topic, queue_id)
        if key not in self._by_queue:
            return False
        self.arrived[key] = None
        self.marked_holds += len(self._by_queue[key])
        self.marks += 1
        return True

    def mark_all(self, topic: str, queue_id: int) -> bool:
        """Like `mark`, but also for the kernel's holds, and for the pops that wait for any queue of the topic."""
        is_awaited = self.in_kernel is not None and self.in_kernel.mark(topic, queue_id)
        if (topic, queue_id) in self._by_queue:
            is_awaited |= self.mark(topic, queue_id)
        if (topic, ANY_QUEUE) in self._by_queue:
            is_awaited |= self.mark(topic, ANY_QUEUE)
        return is_awaited

    def of_queue(self, key: QueueKey) -> Iterable[Hold[C]]:
        return self._by_queue.get(key, ())

    def queues_of(self, topics: Container[str]) -> list[QueueKey]:
        """The queues of these topics that have ordinary holds. At a slave, all holds are ordinary."""
        return [key for key in self._by_queue if key[0] in topics]

    def take_arrived(self) -> list[Hold[C]]:
        """The holds of the queues marked since the last call. They stay held; `forget` the ones that get an answer."""
        marked = self.arrived
        self.arrived = {}
        self.marked_holds = 0
        return [hold for key in marked for hold in self._by_queue.get(key, ())]

    def take_expired(self, now: float, count_max: int = 1 << 62) -> list[Hold[C]]:
        """The expired holds among the first `count_max` heap entries, each once. They stay held; `forget` them after their answer."""
        if self.in_kernel is not None:
            self.take_back(self.in_kernel.give_back_expired(now, min(count_max, GIVEN_BACK_MAX)))
        late: list[Hold[C]] = []
        rest = max(0, len(self._heap) - count_max)
        while len(self._heap) > rest and (not self._heap[0][2].alive or self._heap[0][0] <= now):
            hold = heapq.heappop(self._heap)[2]
            if hold.alive:
                late.append(hold)
        return late

    def make_due(self, holds: Iterable[Hold[C]]) -> None:
        """Put these holds in line for the driver. A hold or a connection that is due already keeps its position."""
        for hold in holds:
            if hold.alive:
                if (line := self.due.get(hold.conn)) is None:
                    line = self.due[hold.conn] = OrderedDict()
                line[hold] = None

    def take_due(self) -> Hold[C]:
        """Take the first due hold of the first connection out of the line. It stays held."""
        hold = next(iter(self.due[next(iter(self.due))]))
        self._not_due(hold)
        return hold

    def _not_due(self, hold: Hold[C]) -> None:
        line = self.due[hold.conn]
        del line[hold]
        if not line:
            del self.due[hold.conn]

    def of_connection(self, conn: C, count_max: int) -> list[Hold[C]]:
        """Up to `count_max` holds of a connection. The kernel gives back its own as far as they are needed to reach that number."""
        if self.in_kernel:
            self.take_back(self.in_kernel.give_back_of(conn, max(0, count_max - len(self._by_conn.get(conn, ())))))
        return list(islice(self._by_conn.get(conn, ()), count_max))

    def drop(self, conn: C, count_max: int = 1 << 62) -> int:
        """Remove up to `count_max` holds of a closed connection. Returns their number."""
        gone = self.of_connection(conn, count_max)
        for hold in gone:
            self.forget(hold)
        return len(gone)

    @property
    def next_deadline(self) -> float:
        """A lower bound for the earliest deadline of an active hold. Infinity if there is none."""
        ordinary = self._heap[0][0] if self._heap else math.inf
        return min(ordinary, self.in_kernel.next_deadline) if self.in_kernel is not None else ordinary


# The limits of `serve_at_once`, by which a commit serves held pulls itself. The task serves the rest, so the producer's answer is hardly
# delayed.
AT_ONCE_MAX = 16
"""If more holds are marked, the task serves all of them."""
AT_ONCE_WRITES = 16
"""The most connections that get answers."""
AT_ONCE_S = 0.001
"""No further hold is retried after this time."""

HOLDS_A_STEP = 50
"""The number of held pulls that the driver checks in one step. A queue may have 100,000."""
STEP_S = 0.005
"""A step also ends after this time. A message may have megabytes, and a filter thousands of tags."""
DUE_A_STEP = 2_000
"""The most holds that one step makes due because of arrivals. As many more may become due because of their deadlines."""


class HoldDriver(Generic[C]):
    """The task that retries held pulls. `serve_at_once` retries a few without waking the task.

    `write(conn)` is called once for each connection that got answers.
    """

    def __init__(self, holds: SuspendedPulls[C], write: Callable[[C], None]) -> None:
        self.holds = holds
        self._write = write
        self._work = Signal()
        self._armed = math.inf
        """When the task wakes by itself: at the next deadline or alarm."""
        self._now: Callable[[], float] = trio.current_time
        self.serve_in_kernel: Callable[[], object] = lambda: None
        """Answers some of the kernel's marked holds, and writes to their connections. Set it together with `holds.in_kernel`."""
        self.quiet = False
        """Set around a commit that is followed by `serve_at_once`: arrivals are marked but do not wake the task."""
        self._alarms: list[tuple[float, int, Callable[[float], None]]] = []
        self._order = count()

    def hold(self, hold: Hold[C]) -> bool:
        """Add a hold. Returns False at the limit."""
        if not self.holds.add(hold):
            return False
        self.wake_by(hold.deadline)
        return True

    def wake_by(self, deadline: float) -> None:
        """Make sure that the task runs no later than `deadline`. That time must be a hold's deadline or an alarm."""
        if deadline < self._armed:
            self._work.set()

    def set_alarm(self, at: float, ring: Callable[[float], None]) -> None:
        """Have the task call `ring(at)` once, at that time or later. `ring` may `release` one hold."""
        heapq.heappush(self._alarms, (at, next(self._order), ring))
        self.wake_by(at)

    def release(self, hold: Hold[C]) -> None:
        """Retry a parked hold now. If it finds nothing, it waits for messages again."""
        self.holds.unpark(hold)
        if hold.request.look(hold):
            self.holds.forget(hold)
            self._write(hold.conn)

    def _ring_alarms(self) -> None:
        """Call the alarms whose time has come, as many as fit into one step."""
        began = self._now()
        for _ in range(HOLDS_A_STEP):
            if not self._alarms or not self._alarms[0][0] <= self._now() <= began + STEP_S:
                break
            at, _, ring = heapq.heappop(self._alarms)
            ring(at)

    def arrived(self, topic: str, queue_id: int, max_offset: int) -> None:
        """Note that a queue has new messages, and wake the task if a hold waits for them and `quiet` is not set.

        The store's `on_arrival` calls this. It is cheap, and safe to call from the middle of a commit.
        """
        if self.holds.mark_all(topic, queue_id) and not self.quiet:
            self._work.set()

    def look_again(self, key: QueueKey) -> None:
        """Let the task retry the ordinary holds of this queue in a later step."""
        if self.holds.mark(*key):
            self._work.set()

    def serve_at_once(self) -> None:
        """Retry the pulls of the queues that were marked while `quiet` was set. If they are many, wake the task instead."""
        if (in_kernel := self.holds.in_kernel) is not None and in_kernel.has_marked:
            self.serve_in_kernel()
            if in_kernel.has_marked:
                self._work.set()
        if not self.holds.arrived:
            return
        if self.holds.marked_holds > AT_ONCE_MAX:
            self._work.set()
        else:
            arrived = self.holds.take_arrived()
            # `_serve` may stop at a limit. Mark the queues of the remaining holds again, so that the task serves them.
            for hold in arrived[self._serve(arrived) :]:
                self.holds.mark(*hold.key)
                self._work.set()

    @property
    def _has_marked_in_kernel(self) -> bool:
        return self.holds.in_kernel is not None and self.holds.in_kernel.has_marked

    def _serve(self, arrived: list[Hold[C]]) -> int:
        """Retry holds up to `AT_ONCE_WRITES` and `AT_ONCE_S`. Returns how many were retried."""
        answered: dict[C, None] = {}
        now = self._now
        forget = self.holds.forget
        done = 0
        until = now() + AT_ONCE_S
        for hold in arrived:
            done += 1
            if hold.alive and hold.request.look(hold):
                answered[hold.conn] = None
                forget(hold)
            if now() > until or len(answered) == AT_ONCE_WRITES:
                break
        for conn in answered:
            self._write(conn)
        return done

    def _serve_due(self) -> None:
        """Retry or end due holds for one step. The connection that is served last goes to the end of the line."""
        holds = self.holds
        now = self._now()
        answered: dict[C, None] = {}
        done = 0
        while holds.due:
            hold = holds.take_due()
            if expired := hold.deadline <= now:
                hold.request.end(hold)
            if expired or hold.request.look(hold):
                answered[hold.conn] = None
                holds.forget(hold)
            done += 1
            if holds.due and (done == HOLDS_A_STEP or self._now() > now + STEP_S):
                if hold.conn in holds.due:
                    holds.due.move_to_end(hold.conn)
                break
        for conn in answered:
            self._write(conn)

    async def end_all(self, conn: C) -> None:
        """Answer the holds of a connection as at their deadline."""
        while some := self.holds.of_connection(conn, HOLDS_A_STEP):
            for hold in some:
                hold.request.end(hold)
                self.holds.forget(hold)
            self._write(conn)
            await trio.lowlevel.checkpoint()

    async def run(self) -> None:
        """Serve holds and alarms in steps, until cancelled. It sleeps while there is no work."""
        holds = self.holds
        # This is faster than `trio.current_time`.
        self._now = trio.lowlevel.current_clock().current_time
        # The holds of marked queues that are not due yet. One queue may have too many for one step.
        arrived: deque[Hold[C]] = deque()
        while True:
            self._armed = min(holds.next_deadline, self._alarms[0][0]) if self._alarms else holds.next_deadline
            if holds.due or arrived or holds.arrived or self._has_marked_in_kernel:
                await trio.lowlevel.checkpoint()
            else:
                with trio.move_on_at(self._armed):
                    await self._work.wait()
            self._work.clear()
            holds.make_due(holds.take_expired(trio.current_time(), DUE_A_STEP))
            if self._has_marked_in_kernel:
                self.serve_in_kernel()
            if not arrived:
                arrived.extend(holds.take_arrived())
            holds.make_due([arrived.popleft() for _ in range(min(len(arrived), DUE_A_STEP))])
            self._serve_due()
            if self._alarms:
                self._ring_alarms()
