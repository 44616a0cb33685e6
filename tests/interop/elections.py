"""Rounds of faults on real processes in a group that elects its master, under load from the Java client and from trmq's."""

from __future__ import annotations

import socket
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from statistics import median, quantiles
from typing import Any

import trio

import trmq
from interop.jvm import DriverError
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import commit_log_end, read_answer, request
from process.rig.rounds import Load, Rounds, Strike
from process.rig.stage import Stage
from process.server import SEND, send_fields
from support.waiting import now_ms, wait_until
from trmq_specs.history import Event

from . import election_log
from .election_log import Answer, port_of
from .jvm import Driver
from .network import Network
from .stores import check_equal

TOPIC = "t"
PAUSE_S = 0.005
"""Between two sends of one sender."""
RETRY_S = 20
POLL_MS = 1000
"""How often the Java client asks for its route. Its default is 30 s."""
WINDOW = {"duplicateWindowKeys": 100_000}
STORED = (0, 10, 11, 12)
"""The response codes that clients take for a success."""


class OwnLoad(threading.Thread):
    """trmq's producer and consumer. `attempts` counts the requests for each UNIQ_KEY."""

    def __init__(self, name_server: str) -> None:
        super().__init__(daemon=True)
        self.name_server = name_server
        self.answers: list[Answer] = []
        self.attempts: Counter[str] = Counter()
        self.delivered: Counter[str] = Counter()
        self.sends = self.runs = True

    def run(self) -> None:
        trio.run(self._run)

    async def _run(self) -> None:
        async with trmq.connect(self.name_server) as mq, mq.producer(retry_in_group=RETRY_S) as producer, trio.open_nursery() as nursery:
            self._count_attempts(producer._sender)
            nursery.start_soon(self._consume, mq)
            while self.runs:
                if self.sends:
                    nursery.start_soon(self._send, producer)
                await trio.sleep(2 * PAUSE_S)
            nursery.cancel_scope.cancel()

    def _count_attempts(self, sender: Any) -> None:
        """The sender builds one header for each request."""
        fields = sender.fields

        def counted(message: Any, *more: Any, **options: Any) -> Any:
            self.attempts[message.unique_key] += 1
            return fields(message, *more, **options)

        sender.fields = counted

    async def _send(self, producer: trmq.Producer) -> None:
        with suppress(trmq.TrmqError):
            sent = await producer.send(TOPIC, b"x" * 200)
            place = {"queue": sent.queue.queue_id, "offset": sent.offset, "offset_id": sent.offset_message_id}
            self.answers.append({"id": sent.message_id, "status": sent.status.name, "ended": now_ms(), **place})

    async def _consume(self, mq: trmq.Client) -> None:
        async with mq.consumer(TOPIC, group="g", from_where=trmq.FromWhere.FIRST) as consumer:
            async for message in consumer:
                async with message:
                    self.delivered[message.message_id] += 1


class Witness:
    """Sends to a master that is being replaced, on connections from before the fault. No send may get a success code."""

    MOMENTS = 3

    def __init__(self, master: Broker, stack: ExitStack) -> None:
        self._unused = [stack.enter_context(socket.create_connection((master.ip, master.port), timeout=30)) for _ in range(self.MOMENTS)]
        self._waiting: list[socket.socket] = []
        self._send = request(SEND, {key: str(value) for key, value in send_fields(TOPIC).items()}, b"witness")
        self._unused[0].sendall(self._send)
        assert read_answer(self._unused[0])[0] in STORED, "the master must take this request before the fault"

    def send(self) -> None:
        self._waiting.append(connection := self._unused.pop())
        with suppress(ConnectionError):
            connection.sendall(self._send)

    def outcomes(self) -> Iterable[str]:
        for connection in self._waiting:
            try:
                code = read_answer(connection)[0]
            except ConnectionError:
                yield "closed"
            else:
                assert code not in STORED, f"a replaced master answered with code {code}"
                yield f"code {code}"


class Senders(Load):
    """The group must be running. `pauses` has the ms without an acknowledgement in each round, by fault and client."""

    rules = "H1", "H2"

    def __init__(self, group: Cluster, java: Driver) -> None:
        self.group, self.java = group, java
        self._connections = ExitStack()
        self.own = OwnLoad(group.name_server)
        self.answers: dict[str, list[Answer]] = {"trmq": self.own.answers, "Java": []}
        self.pauses: defaultdict[str, defaultdict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
        self.counts: Counter[str] = Counter()
        self.polled_ms = 0
        self._checked = dict.fromkeys(self.answers, 0)

    def begin(self, poll_ms: int) -> None:
        self.group.wait_for_master()
        wait_until(
            lambda: self.java(do="send", topic=TOPIC, poll=poll_ms, timeout=3000, messages=[{"body": "x"}]),
            "a first message",
            despite=(OSError, DriverError),
        )
        self.java(do="load", topic=TOPIC, threads=4, pause_us=PAUSE_S * 1e6, insist=True)
        self.polled_ms = now_ms()
        self.own.start()

    def load_until(self, ms: float) -> None:
        wait_until(lambda: now_ms() >= ms, "the time of the next fault", 120)

    def before(self, strike: Strike) -> None:
        """The victim is the master."""
        for client in self.answers:
            self._answer_from(client, now_ms(), lambda port: port == strike.victim.port)
        self._witness = None if strike.fault in ("kill", "stop") else Witness(strike.victim, self._connections)
        self._struck_ms = now_ms()

    def during(self, strike: Strike, state: str) -> None:
        if self._witness is None:
            self._wait_for_successor(strike.victim, strike.fault, self._struck_ms)
        else:
            self._witness.send()
            self._wait_for_successor(strike.victim, strike.fault, now_ms())
            self._witness.send()

    def after(self, strike: Strike) -> None:
        if self._witness is not None:
            self._witness.send()
            self.counts.update(f"sends to a replaced master: {outcome}" for outcome in self._witness.outcomes())
            self._connections.close()

    def events(self) -> Iterable[Event]:
        return election_log.sends_and_queues(self.group.wait_for_master(), TOPIC, [*self.answers["trmq"], *self.answers["Java"]])

    def close(self) -> None:
        self.own.runs = False
        self._connections.close()

    def _wait_for_successor(self, old: Broker, fault: str, began: int) -> None:
        """Note the pauses. Then check the survivors, while the former master cannot give them what they lack."""
        for client, answers in self.answers.items():
            first = self._answer_from(client, began, lambda port: port != old.port)
            last = max(one["ended"] for one in answers if port_of(one) == old.port and one["ended"] <= min(first, began + 50))
            self.pauses[fault][client].append(first - last)
            self.polled_ms = max(self.polled_ms, first)
        acked: list[Answer] = []
        for client, answers in self.answers.items():
            acked += (new := answers[self._checked[client] :])
            self._checked[client] += len(new)
        wait_until(
            lambda: not any(election_log.missing(one, acked) for one in self.group.peers_of(old)), "the survivors have every message"
        )
        print(f"{fault}: {', '.join(f'{client} {pauses[-1]} ms' for client, pauses in self.pauses[fault].items())}", flush=True)

    def _answer_from(self, client: str, since: int, wanted: Callable[[int], bool]) -> int:
        """The time of the first acknowledgement after `since` by a broker whose port is wanted."""
        answers, found = self.answers[client], list[int]()

        def came() -> bool:
            self.answers["Java"] += self.java(do="answers")
            found[:] = [one["ended"] for one in answers[-5000:] if one["ended"] >= since and wanted(port_of(one))]
            return bool(found)

        wait_until(came, f"the {client} client gets an acknowledgement", 120)
        return min(found)

    def check(self) -> None:
        """End the load, and check each acknowledged message in every log and at the consumer."""
        master, brokers = self.group.wait_for_master(), self.group.brokers
        ended = self.java(do="load_stop")
        self.answers["Java"] += ended["answers"]
        self.own.sends = False
        acked = [one for answers in self.answers.values() for one in list(answers)]
        wait_until(lambda: all(one["id"] in self.own.delivered for one in acked), "the consumer has every acknowledged message", 120)
        self.own.runs = False
        self.own.join()
        wait_until(lambda: len({commit_log_end(broker.port, broker.ip) for broker in brokers}) == 1, "all logs have one end")
        acked = [one for answers in self.answers.values() for one in answers]
        for broker in brokers:
            check_equal(master.store, broker.store)
        assert election_log.missing(master, acked) == []
        self.counts.update(one["status"] for one in acked)
        self.counts["epochs, each with one master"] = election_log.check_epochs(brokers, acked)
        self._check_duplicates(master, acked, self.own.attempts + Counter(ended["attempts"]))

    def _check_duplicates(self, master: Broker, acked: list[Answer], attempts: Counter[str]) -> None:
        copies, epochs = election_log.copies_of(master), election_log.epochs_of(master)
        twice = {id: records for id, records in copies.items() if len(records) > 1}
        for id, records in twice.items():
            print(election_log.describe(id, records, acked, attempts, epochs))
        assert election_log.unexplained(copies, acked, attempts) == set()
        assert not twice or not WINDOW.keys() <= self.group.settings.keys(), "the window must recognise every retry"
        again = {id: times for id, times in self.own.delivered.items() if times > 1}
        assert [id for id, times in again.items() if times > len(copies[id])] == [], "a record was delivered twice"
        self.counts["sent more than once"] = sum(count > 1 for count in attempts.values())
        self.counts["stored more than once, as P-EL-R1 allows"], self.counts["delivered more than once"] = len(twice), len(again)


def play(group: Cluster, faults: Sequence[str], network: Network | None = None, poll_ms: int = POLL_MS) -> Senders:
    """Start the group, play the rounds, check them, and stop the group.

    A round ends with a poll of the Java client. With a long `poll_ms`, the faults are spread evenly over the time until the next poll.
    """
    for broker in group.brokers:
        broker.settings["handOverDrainMs"] = 2 * POLL_MS
    with ExitStack() as stack:
        stack.callback(group.stop)
        group.start()
        java = stack.enter_context(closing(Driver(group.name_server, group.folder / "driver")))
        senders = stack.enter_context(closing(Senders(group, java)))
        rounds = Rounds(Stage(group, network), senders)
        senders.begin(poll_ms)
        for number, fault in enumerate(faults):
            if poll_ms > POLL_MS:
                senders.load_until(senders.polled_ms + poll_ms * (number + 0.5) / len(faults))
            rounds.play([(fault, rounds.stage.master())])
        rounds.check()
    return senders


def table(played: Mapping[str, Senders]) -> str:
    """The results of the same faults in each mode, in Markdown."""

    def spread(values: list[int]) -> str:
        p90 = quantiles(values, n=10, method="inclusive")[-1] if len(values) > 1 else values[0]
        return " / ".join(f"{value:,.0f}" for value in (min(values), median(values), p90, max(values)))

    first = next(iter(played.values()))
    columns = [(mode, client) for mode in played for client in first.answers]
    rows = [["fault", "rounds", *(f"{mode}, {client} client" for mode, client in columns)], ["---", *["---:"] * (1 + len(columns))]]
    for fault, pauses in first.pauses.items():
        rows.append([fault, str(len(pauses["trmq"])), *(spread(played[mode].pauses[fault][client]) for mode, client in columns)])
    lines = ["", "ms without an acknowledgement: min / median / p90 / max", "", *(f"| {' | '.join(row)} |" for row in rows), ""]
    return "\n".join(lines + [f"{mode}: {what}: {count:,}" for mode, one in played.items() for what, count in sorted(one.counts.items())])
