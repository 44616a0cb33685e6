"""A producer's `SendTries` and `QueueChooser` alone. Each try of a send gets a random outcome, while brokers fail or become slow."""

from __future__ import annotations

from itertools import count
from random import Random

from hypothesis.stateful import rule

from property.decisions.driver import Driver
from property.machine import SEEDS
from trmq.client.send.failover import QueueChooser, SendTries
from trmq.message import MessageQueue
from trmq.wire.codes import ResponseCode
from trmq_specs.history import SendAttempted
from trmq_specs.selection import QueueChosen, SendTried, Try

ANSWERS = {
    "stored": ResponseCode.SUCCESS,
    "stored late": ResponseCode.FLUSH_SLAVE_TIMEOUT,
    "busy": ResponseCode.SYSTEM_BUSY,
    "error": ResponseCode.SYSTEM_ERROR,
    "illegal": ResponseCode.MESSAGE_ILLEGAL,
    "master changed": ResponseCode.SERVICE_NOT_AVAILABLE,
    "rate limit": ResponseCode.FLOW_CONTROL,
    "queue moved": ResponseCode.NOT_LEADER_FOR_QUEUE,
    "queue removed": ResponseCode.INVALID_PARAMETER,
}
OUTCOMES = [*ANSWERS, "busy", "unreachable", "unreachable", "no route", "silent"]
SENDS = 20
TRIES_MAX = 30
"""A send that never ends must break a clause, and not spin."""
SLOW_MS = 600
AVOIDED_MS = {"silent": 10_000, "slow": 2000}


class Tries(Driver):
    IN_THE_END = {"A send has its tries, and no more": ("P-Q-4",), "Each try goes to the best broker": ("P-Q-1", "P-Q-5")}
    CLAUSES = ("P-Q-1", "P-Q-4", "P-Q-5")

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.numbers = count()

    @rule(seed=SEEDS)
    def run_a_producer(self, seed):
        rng = self.rng = Random(seed)
        self.writable = {name: rng.randint(1, 3) for name in "abcd"[: rng.randint(1, 4)]}
        self.queues = [MessageQueue("T", name, queue_id) for name, many in self.writable.items() for queue_id in range(many)]
        self.chooser = QueueChooser(rng.randrange(100))
        self.avoids_slow = rng.random() < 0.5
        self.slow_until = {}
        self.now_ms = 0
        for _ in range(SENDS):
            self.now_ms += rng.choice([1, 700, 3001])
            self.send(rng.choice([0, 1, 2, 2, 4]), fixed_queue=rng.random() < 0.25, retry_not_ok=rng.random() < 0.3)

    def send(self, retries, *, fixed_queue, retry_not_ok):
        id = f"m{next(self.numbers)}"
        options = {name: True for name, is_on in (("fixed_queue", fixed_queue), ("retry_not_ok", retry_not_ok)) if is_on}
        tries = SendTries(retries, **options)
        down = frozenset(name for name in self.writable if self.rng.random() < 0.2)
        tried = set()
        made = []
        while tries.left > 0 and len(made) < TRIES_MAX:
            if tried and down >= self.writable.keys() - tried and self.rng.random() < 0.5:
                tries.allow_again(self.writable.keys() - down)
                tried &= down
            outcome = self.rng.choice(OUTCOMES)
            name = None if outcome == "no route" else self.choose(id, tries.avoid, tried, down)
            made.append(Try(outcome, connect_share=tries.connect_s(3.0) / 3.0))
            self.end_try(tries, name, outcome)
            if name is not None and outcome not in ("rate limit", "queue moved", "queue removed"):
                tried.add(name)
        self.events.append(SendTried(retries, fixed_queue, retry_not_ok, tuple(made), tries.unknown, is_over=tries.left == 0))

    def choose(self, id, avoid, tried, down):
        """One of five sends has waited for a window, and takes a queue of the first broker that it has waited for."""
        slow = frozenset(name for name, until_ms in self.slow_until.items() if self.now_ms < until_ms)
        awaited = sorted(self.writable.keys() - down - self.chooser.slow(self.now_ms) - set(avoid))
        if awaited and self.rng.random() < 0.2:
            queue = self.chooser.choose_at(awaited[0], self.queues)
        else:
            queue = self.chooser.choose(self.queues, avoid, down, self.now_ms)
        if not tried:
            self.events.append(SendAttempted(f"{id}/{next(self.numbers)}", "p", queue.broker_name, queue.queue_id, writable=self.writable))
        self.events.append(QueueChosen(queue.broker_name, frozenset(self.writable), frozenset(tried), down, slow))
        return queue.broker_name

    def end_try(self, tries, name, outcome):
        """Report the outcome, as `Sender` does."""
        if outcome in ANSWERS:
            tries.answered(name, int(ANSWERS[outcome]), None)
        else:
            tries.unanswered(name, definite=outcome != "silent")
        match outcome:
            case "master changed":
                tries.master_changed()
            case "rate limit":
                tries.limited()
            case "queue moved":
                tries.queue_moved()
            case "queue removed":
                tries.queue_removed()
            case "silent" if self.avoids_slow:
                self.chooser.report_timeout(name, self.now_ms)
                self.note_slow(name, "silent")
            case "stored" if self.avoids_slow:
                self.chooser.report_latency(name, SLOW_MS, self.now_ms)
                self.note_slow(name, "slow")

    def note_slow(self, name, why):
        self.slow_until[name] = max(self.slow_until.get(name, 0), self.now_ms + AVOIDED_MS[why])
