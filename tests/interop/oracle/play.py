"""Plays one program at all sides in lock-step. Each method `do_VERB` is a step, and returns what each side's client saw."""

from __future__ import annotations

import itertools
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from support.waiting import now_ms

from .calls import PAUSE_S, READ_S, Answers, Clients, Refusal, agree, until
from .programs import LISTENERS, LITE_PULL, PLAIN, TRANSACTIONS, Program
from .sides import Stage

QUIET_S = 0.5
"""Consumers have got all when they agree, and nothing has come for so long."""
LATE_S = 10
"""A consumer of trmq may get a message so much later than Apache's."""
HEARTBEAT_S = PULL_TIMEOUT_S = 30
ORACLE_S = 70
"""For a message that Apache owes. After a reset, Java 4 waits for its held pull, then 10 s, and then for a rebalance."""
FACT_S = 20
MARK_S = 0.02
"""A moment of `TIME` is so far from each send, because the clock of trmq's broker group is not exactly the machine's."""
INVISIBLE_S = 600
READ_ONLY, WRITE_ONLY = 4, 2
SQL = "colour = 'A'"
FAILURES = {"failing": 1, "poison": 9}
RETRIES = 1
"""In a program with a poison message."""
_numbers = itertools.count()


class Stored(NamedTuple):
    body: str
    tag: str
    failures: int


class Play:
    """`log` and `owed` only say what to wait for. They judge nothing: if they are wrong, a step takes longer."""

    def __init__(self, stage: Stage, program: Program, restart: Callable[[], None]) -> None:
        self.stage, self.program, self.wait_for_restart = stage, program, restart
        self.is_grpc, number = program.client == "grpc", next(_numbers)
        self.topic, self.group = f"t{number}", f"g{number}"
        self.admin = Clients(stage, topic=self.topic, group=self.group)
        self.producer: Clients | None = None
        self.consumer: Clients | None = None
        self.kind = self.filter = ""
        self.queues, self.perm, self.enabled = 0, 6, True
        self.retries = {"retries": RETRIES} if program.has("send poison") else {}
        self.bodies = (f"m{number}" for number in itertools.count())
        self.marks: list[int] = []
        self.log: dict[int, list[Stored]] = defaultdict(list)
        self.owed: Counter[str] = Counter()
        self.consumed: set[str] = set()
        self.held: list[list[dict[str, Any]]] = [[] for _ in stage.sides]
        self.excused_until = self.direct_pull_ends_at = 0.0
        self.has_unheard_reset = False

    def steps(self) -> Iterator[tuple[int, Answers]]:
        """The answers of each step, by its index. While a listener runs, a step has a second answer: all that it has heard."""
        try:
            for at, step in enumerate(self.program.steps):
                verb, *words = step.split()
                yield at, getattr(self, f"do_{verb}")(*(int(word) if word.isdigit() else word for word in words))
                if self.kind in LISTENERS and verb != "restart":
                    yield at, self._settled()
        finally:
            for clients in filter(None, (self.producer, self.consumer)):
                clients.begin("close")

    def _clients(self) -> Clients:
        return Clients(self.stage, self.program.client, **self.admin.fields)

    def _producer(self) -> Clients:
        if self.producer is None:
            self.producer = self._clients()
            self.producer.open("producer", filter="*", checked=self.program.has("send checked"))
        return self.producer

    def _time(self, send: int) -> int:
        return self.marks[send] if send < len(self.marks) else now_ms() + 60_000

    # --- the operator

    def do_topic(self, queues: int) -> Answers:
        self._write_group()
        if self.program.has("send failing", "send poison", "clone"):  # a consumer looks for a missing retry topic only every 30 s
            self._write_topic(f"%RETRY%{self.group}", 1, 6)
        return self.do_queues(queues)

    def _write_group(self) -> Answers:
        return self.admin("group", enabled=self.enabled, orderly=self.program.has("open fifo"), **self.retries)

    def _write_topic(self, topic: str, queues: int, perm: int) -> Answers:
        only_transactions = self.program.has("send checked")  # Apache's proxy passes on the checks of no other type
        kind = {"type": "TRANSACTION" if only_transactions else "MIXED"} if self.is_grpc and topic == self.topic else {}
        self.admin("topic", topic=topic, queues=queues, perm=perm, **kind)
        return until(lambda: self.admin("route", topic=topic), lambda routes: all(one == [queues, perm] for one in routes), FACT_S)

    def do_queues(self, queues: int) -> Answers:
        self.queues = queues
        return self._write_topic(self.topic, queues, self.perm)

    def do_perm(self, perm: int) -> Answers:
        self.perm = perm
        return self.do_queues(self.queues)

    def do_enable(self, enabled: int) -> Answers:
        self.enabled = bool(enabled)
        return self._write_group()

    def do_newGroup(self, with_offsets: int) -> Answers:
        answers = self.admin("deleteGroup", offsets=bool(with_offsets))
        self.do_topic(self.queues)
        return answers

    def do_newTopic(self) -> Answers:
        answers = self.admin("deleteTopic")
        self.log.clear()
        self.do_queues(self.queues)
        return answers

    def do_progress(self) -> Answers:
        return until(lambda: self.admin("progress"))

    def do_members(self) -> Answers:
        return until(lambda: self.admin("members"), seconds=max(LATE_S, self.excused_until + HEARTBEAT_S - time.monotonic()))

    def do_clone(self) -> Answers:
        copy = f"{self.group}-copy"
        self.admin("group", group=copy)
        self.admin("clone", copy=copy)
        return self.admin("progress", group=copy)

    def do_setOffset(self, queue: int, offset: int) -> Answers:
        return self.admin("setOffset", queue=queue, offset=offset)

    def do_resetQueue(self, queue: int, offset: int) -> Answers:
        self.has_unheard_reset = True
        return self.admin("resetQueue", queue=queue, offset=offset)

    def do_reset(self, send: int) -> Answers:
        heard, self.has_unheard_reset = self._counts(), True
        answers = self.admin("reset", time=self._time(send))
        if self.kind in LISTENERS and isinstance(answers[0], dict):
            for queue, offset in answers[0].items():
                self._owe(self.log[int(queue)][offset:], heard)
        return answers

    def do_restart(self, what: str) -> Answers:
        """Push consumers of Java 4 and Go are unknown to a broker until their next heartbeat, which may come later than at Apache."""
        self.wait_for_restart()
        needs_heartbeat = self.program.client in ("java-4", "go") and self.kind not in ("", *LITE_PULL)
        self.excused_until = max(self.excused_until, time.monotonic() + HEARTBEAT_S * needs_heartbeat)
        # Java 4 does not notice that a broker has closed its connection: its held pull times out. Apache's slow start hides that.
        self.direct_pull_ends_at = time.monotonic() + PULL_TIMEOUT_S * (self.program.client == "java-4")
        return until(lambda: self.admin("stored"), seconds=FACT_S)

    # --- the producer

    def do_newProducer(self) -> Answers:
        answers, self.producer = self._producer()("close"), None
        return answers

    def do_send(self, way: str, queue: int, count: int, tag: str) -> Answers:
        """The answer ends with the ends of the queues. One-way sends wait for each other, because Apache's threads may swap them."""
        producer, heard, answers = self._producer(), self._counts(), []
        time.sleep(MARK_S)
        self.marks.append(now_ms())
        time.sleep(MARK_S)
        bodies = list(itertools.islice(self.bodies, count))
        for batch in [bodies] if way == "batch" else [[body] for body in bodies]:
            sent = producer("send", body=" ".join(batch), **self._send_fields(way, queue, tag))
            answers.append([self._receipt(one, way) for one in sent])
            if way != "rollback" and not isinstance(sent[0], Refusal):
                stored = [Stored(body, tag, FAILURES.get(way, 0)) for body in batch]
                self.log[queue] += stored
                self._owe(stored, heard)
                if way == "oneway":
                    self._until_stored(queue)
        return [list(side) for side in zip(*answers, self._until_stored(queue), strict=True)]

    def _until_stored(self, queue: int) -> Answers:
        """So that the next step finds the messages. A read-only topic may drop them without an error."""
        size, seconds = len(self.log[queue]), READ_S if self.perm == READ_ONLY else FACT_S
        ends = until(lambda: self.admin("stored"), lambda ends: all(_at(one, queue) >= size for one in ends), seconds)
        del self.log[queue][_at(ends[0], queue) :]
        return ends

    def _receipt(self, answer: Any, way: str) -> Any:
        """gRPC answers only with ids. The offset of a message that waits is that of a system queue, which all programs share."""
        if not isinstance(answer, dict):
            return answer
        if self.is_grpc or way in ("delayed", "timer", *TRANSACTIONS):
            return answer.get("status", True)
        return f"{answer['status']} {answer.get('queue')}@{answer.get('offset')}"

    def _send_fields(self, way: str, queue: int, tag: str) -> dict[str, Any]:
        properties = {"colour": tag, "failures": str(FAILURES.get(way, 0)), "check": "commit" if way == "checked" else "rollback"}
        fields = {"way": way, "tag": tag, "keys": [f"key{tag}"], "properties": properties, "future": way == "async"}
        if way in TRANSACTIONS:
            fields["transaction"] = "open" if way == "checked" else way
        if self.program.has("topic 2", "queues"):
            fields["queue"] = queue
        return fields | {"delayed": {"level": 1}, "timer": {"due": now_ms() + 1500}, "fifo": {"order": tag}}.get(way, {})

    def do_ends(self, queue: int) -> Answers:
        return self._producer()("ends", queue=queue)

    def do_search(self, queue: int, send: int) -> Answers:
        return self._producer()("search", queue=queue, time=self._time(send))

    def do_query(self, tag: str) -> Answers:
        def read() -> Answers:
            return [sorted(map(self._show, one)) if isinstance(one, list) else one for one in self._producer()("query", key=f"key{tag}")]

        return until(read)

    # --- the consumer

    def do_open(self, kind: str, filter: str, start: str) -> Answers:
        """A consumer that assigns its queues has no filter. "sql" selects the messages of the tag A by a property."""
        self.consumer, self.kind, self.filter = self._clients(), kind, "*" if kind == "assign" else filter
        if kind == "pop":
            modes = self.admin("popMode")
            assert modes[0] is True, "the consumer would pull instead"
            if not agree(modes):
                return modes
        offsets = self.admin("progress")[0]
        fields = {"filter": SQL if filter == "sql" else filter, "sql": filter == "sql", "first": start == "first", "seconds": 1}
        answers = self.consumer.open("push" if kind == "fifo" else kind, queues=self.queues, **fields, **self.retries)
        # Java may skip the heartbeat that announces a new version of its subscription. Either broker then waits for the next.
        may_skip_heartbeat = filter == "sql" and self.program.client.startswith("java")
        # A reset pauses a consumer for 10 s, and then until a rebalance. At Apache, a former member's pull may use the reset up.
        if kind in LISTENERS and (may_skip_heartbeat or self.has_unheard_reset):
            self.excused_until = time.monotonic() + HEARTBEAT_S
        self.has_unheard_reset &= kind in PLAIN
        if isinstance(answers[0], Refusal):
            self.kind = ""
        elif kind == "plain" and filter == "sql":
            until(lambda: self.admin("members"), lambda counts: all(count == 1 for count in counts), HEARTBEAT_S + 5)
            time.sleep(QUIET_S)
        elif not self.is_grpc and kind not in ("pop", *PLAIN) and self.perm != WRITE_ONLY:
            until(lambda: self.consumer("assigned"), lambda counts: all(count == self.queues for count in counts), FACT_S + 5)
            time.sleep(QUIET_S)  # a seek of Java's is lost if it meets the first pull
        for queue in range(self.queues):
            if kind != "broadcast" or start == "first":
                unread = self.log[queue] if kind == "broadcast" else self.log[queue][_at(offsets, queue) :]
                remembers = self.is_grpc or kind in ("pop", "broadcast")
                self._owe([one for one in unread if not (remembers and one.body in self.consumed)], Counter())
        return answers

    def do_close(self) -> Answers:
        """A consumer's last commit may be a one-way request."""
        if self.is_grpc or self.kind in ("pop", "broadcast"):
            self.consumed |= {one.body for stored in self.log.values() for one in stored}
        answers = self.consumer("close")
        self.consumer, self.kind, self.owed, self.held = None, "", Counter(), [[] for _ in self.held]
        time.sleep(2 * PAUSE_S)
        return answers

    def do_pull(self, queue: int, offset: int, limit: int, verb: str = "pull") -> Answers:
        answers = self.consumer(verb, queue=queue, offset=offset, count=limit)
        return [one | {"messages": list(map(self._show, one["messages"]))} if isinstance(one, dict) else one for one in answers]

    def do_longPull(self, queue: int, offset: int, limit: int) -> Answers:
        return self.do_pull(queue, offset, limit, "longPull")

    def do_commit(self, queue: int, offset: int) -> Answers:
        answers = self.consumer("commit", queue=queue, offset=offset)
        time.sleep(2 * PAUSE_S)  # it is a one-way request
        return answers

    def do_commitPolled(self) -> Answers:
        answers = self.consumer("commitPolled")
        time.sleep(2 * PAUSE_S)
        return answers

    def do_committed(self, queue: int) -> Answers:
        return self.consumer("committed", queue=queue)

    def do_seek(self, queue: int, offset: int, verb: str = "seek") -> Answers:
        answers = self.consumer(verb, queue=queue, offset=offset)
        if answers[0] is True:
            for one in self.log[queue]:
                del self.owed[one.body]
            self._owe(self.log[queue][offset:], self._counts())
        time.sleep(QUIET_S)
        return answers

    def do_seekToEnd(self, queue: int) -> Answers:
        return self.do_seek(queue, len(self.log[queue]), "seekToEnd")

    def do_poll(self) -> Answers:
        """Polls until nothing more comes. The answer is all that this consumer has got."""
        return self._settled()

    def do_ack(self, verb: str = "ack") -> Answers:
        """Of each message that the simple consumer holds."""
        answers = []
        for side, held in enumerate(self.held):
            answers.append([self.consumer.at(side, verb, handle=message["handle"], seconds=1) for message in held])
            held.clear()
        return answers

    def do_release(self) -> Answers:
        """Shortens their invisible time to a second, and polls until they are back."""
        self.owed.update(message["body"] for message in self.held[0])
        answers = self.do_ack("hide")
        return [list(side) for side in zip(answers, self._settled(), strict=True)]

    # --- deliveries

    def _counts(self) -> Counter[str]:
        return Counter(message["body"] for message in self.consumer.heard[0]) if self.consumer else Counter()

    def _owe(self, messages: list[Stored], heard: Counter[str]) -> None:
        may_read = self.kind and self.enabled and self.perm != WRITE_ONLY
        for body, tag, failures in messages:
            if may_read and (tag == "A" or self.filter in ("*", "A||B")):
                is_retried = self.kind in LISTENERS and self.kind != "broadcast"
                self.owed[body] = heard[body] + 1 + min(failures, RETRIES) * is_retried

    def _settled(self) -> Answers:
        """Waits until the consumers have got the same and nothing more comes, or until one is too late."""
        began = changed = oracle_changed = time.monotonic()
        seen = self._receive()
        while True:
            before, seen, now = seen, self._receive(), time.monotonic()
            changed = now if seen != before else changed
            oracle_changed = now if seen[0] != before[0] else oracle_changed
            oracle_lags = len(seen[0]) < max(map(len, seen)) and self.program.has("reset ", "restart")
            if (oracle_lags or self.owed - self._counts()) and now < began + ORACLE_S:
                continue
            only_single_lags = agree([got for side, got in zip(self.stage.sides, seen, strict=True) if side.name != "single"])
            is_late = now > max(oracle_changed, self.excused_until, self.direct_pull_ends_at * only_single_lags) + LATE_S
            if is_late or (agree(seen) and now > changed + QUIET_S):
                self.owed &= self._counts()
                return seen

    def _receive(self) -> Answers:
        if self.kind in LISTENERS:
            time.sleep(PAUSE_S)
        else:
            polls = self.consumer("receive", count=32, seconds=INVISIBLE_S)
            for heard, held, polled in zip(self.consumer.heard, self.held, polls, strict=True):
                if isinstance(polled, Refusal):
                    time.sleep(QUIET_S)
                else:
                    heard += polled
                    held += polled
        return [self._arranged(list(heard)) for heard in self.consumer.heard]

    def _arranged(self, messages: list[dict[str, Any]]) -> list[str]:
        """In the order of arrival within a queue if the consumer promises that, and otherwise sorted."""
        if self.kind in ("orderly", *LITE_PULL):
            return [self._show(message) for message in sorted(messages, key=lambda message: message["queue"])]
        if self.kind == "fifo":
            return [self._show(message) for message in sorted(messages, key=lambda message: message.get("order", message["body"]))]
        return sorted(map(self._show, messages))

    def _show(self, message: dict[str, Any]) -> str:
        """The place of a retry is in the retry topic, where the order depends on the listener's threads."""
        is_first = message["attempt"] == 1
        place = f"{message['queue']}@{message['offset']}" if is_first and "queue" in message else f"attempt {message['attempt']}"
        return f"{message['body']} {place} {message['tag']} {'+'.join(message['keys'])} {message['properties']['colour']}"


def _at(offsets: Any, queue: int) -> int:
    return offsets.get(str(queue), 0) if isinstance(offsets, dict) else 0
