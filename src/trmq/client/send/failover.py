"""A producer's retry and failover decisions, without clock or I/O. `Sender` drives them, and so does the event-level simulator.

`SendTries` belongs to one send: it counts the tries and knows whether the message may be stored. `QueueChooser` belongs to one producer:
it picks the queue for each try.

Source: `DefaultMQProducerImpl#sendDefaultImpl`, `MQFaultStrategy`. Upholds P-Q-1, P-Q-2, P-Q-3, P-DUP-1.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from trmq.client.values.retry import Verdict, is_definite, judge_send
from trmq.message import MessageQueue
from trmq.route.latency import ISOLATED_LATENCY_MS, LatencyFaults
from trmq.route.selection import BrokerTest, RoundRobin
from trmq.wire.codes import ResponseCode

RETRIES = 2
"""The default number of tries after the first one."""


class SendTries:
    """The tries of one send. The driver makes a try while `left` is above 0, and reports how the try ended.

    A send to a `fixed_queue` has one try, because another queue would break its order. With `retry_not_ok`, a message that was stored with
    another status than SEND_OK is also sent to another broker.
    """

    __slots__ = ("_limit", "_retry_not_ok", "_used", "avoid", "left", "unknown")

    def __init__(self, retries: int, *, fixed_queue: bool = False, retry_not_ok: bool = False) -> None:
        self.left = self._limit = 1 if fixed_queue else 1 + retries
        self.avoid: tuple[str, ...] = ()
        """The broker groups at which a try failed, the latest last."""
        self.unknown = False
        """A failed try may have stored the message."""
        self._used = 0
        self._retry_not_ok = retry_not_ok

    def connect_s(self, time_left_s: float) -> float:
        """The time that the next try may take to connect. Each later try keeps an equal share."""
        return time_left_s / self.left

    def answered(self, broker_name: str, code: int, remark: str | None) -> Verdict:
        """Count a try that the broker answered."""
        verdict = judge_send(code)
        self._used += 1
        if verdict is not Verdict.STORED and not is_definite(code, remark):
            self.unknown = True
        if verdict is Verdict.TRY_ANOTHER or (self._retry_not_ok and verdict is Verdict.STORED and code != ResponseCode.SUCCESS):
            self.avoid = (*self.avoid, broker_name)
            self.left -= 1
        else:
            self.left = 0
        return verdict

    def unanswered(self, broker_name: str | None, *, definite: bool) -> None:
        """Count a try that got no answer, or found no broker (None). `definite`: the try certainly stored nothing."""
        self._used += 1
        self.left -= 1
        self.unknown = self.unknown or not definite
        if broker_name is not None:
            self.avoid = (*self.avoid, broker_name)

    def allow_again(self, broker_names: Collection[str]) -> None:
        """The masters of these groups answer, so the next try need not avoid them."""
        self.avoid = tuple(name for name in self.avoid if name not in broker_names)

    def master_changed(self) -> None:
        """The last try does not count: it stored nothing, and a master has returned or was replaced since."""
        self._used -= 1
        self.left += 1

    def queue_moved(self) -> None:
        """The last try does not count: it went to the former leader of a static topic's queue."""
        self._used -= 1
        self.left = max(1, self._limit - self._used)

    def limited(self) -> None:
        """The last try does not count: a rate limit has refused it, and the send has paused since."""
        self.queue_moved()

    def queue_removed(self) -> None:
        """The refused queue no longer exists, so the send goes on. A sharding key gets a second try, because it has a new queue."""
        self._limit = max(self._limit, 2)
        self.left = self._limit - self._used


class QueueChooser:
    """Goes round the queues, and passes over brokers that failed or were slow. Times are monotonic, in milliseconds."""

    __slots__ = ("faults", "turns")

    def __init__(self, first_turn: int) -> None:
        self.turns = RoundRobin(first_turn)
        self.faults: LatencyFaults | None = None
        """None until a latency is reported. While it is None and no broker is down, a driver may ask `turns` directly."""

    def choose(self, queues: Sequence[MessageQueue], avoid: tuple[str, ...], down: Collection[str], now_ms: float) -> MessageQueue | None:
        """The queue for the next try; None only if `queues` is empty. `down` names the broker groups that can take no message now."""
        if not avoid and not down and self.faults is None:
            return self.turns.choose(queues)
        return self.turns.choose(queues, avoid[-1] if avoid else None, self._preferences(avoid, down, now_ms))

    def choose_at(self, broker_name: str, queues: Sequence[MessageQueue]) -> MessageQueue | None:
        """The next queue of one broker group."""
        return self.turns.choose([queue for queue in queues if queue.broker_name == broker_name])

    def _preferences(self, avoid: tuple[str, ...], down: Collection[str], now_ms: float) -> tuple[BrokerTest, ...]:
        """Tests for a broker group's name, the strictest first.

        The best broker is untried, up and fast. The second best is untried and up. The third best is untried.
        """
        faults = self.faults
        bad = {*down, *avoid}
        lenient: tuple[BrokerTest, ...] = (lambda name: name not in bad), (lambda name: name not in avoid)
        return lenient if faults is None else (lambda name: name not in bad and faults.available(name, now_ms), *lenient)

    def report_latency(self, broker_name: str, latency_ms: float, now_ms: float) -> None:
        """Note how long a broker took to answer. After a slow answer, the next sends begin at other brokers for a while."""
        if self.faults is None:
            self.faults = LatencyFaults()
        self.faults.report(broker_name, latency_ms, now_ms)

    def report_timeout(self, broker_name: str, now_ms: float) -> None:
        self.report_latency(broker_name, ISOLATED_LATENCY_MS, now_ms)

    def slow(self, now_ms: float) -> set[str]:
        """The broker groups that are passed over now because of a slow answer or a timeout."""
        return set() if self.faults is None else self.faults.unavailable(now_ms)
