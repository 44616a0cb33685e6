"""Rounds of faults on real processes in a group that elects its master, under load from the Java client and from trmq's."""

from __future__ import annotations

import json
import re
import threading
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import trio

import trmq

from .cluster import Broker, Group, call, commit_log_end, free_ports
from .controlled import Controlled
from .jvm import Driver
from .pair import now_ms, wait_for
from .stores import Log, check_equal, offset_of

TOPIC = "t"
CLUSTER_INFO, RUNTIME_INFO = 106, 28
PAUSE_S = 0.005
"""Between two sends of one sender."""


class Voting(Group):
    """Three trmq brokers that vote."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        super().__init__(folder, enableDLegerCommitLog="true", **settings)
        for number in range(3):
            self.add(f"n{number}", dLegerSelfId=f"n{number}")

    def choose_ports(self) -> None:
        super().choose_ports()
        peers = ";".join(f"n{number}-127.0.0.1:{port}" for number, port in enumerate(free_ports(len(self.brokers))))
        for broker in self.brokers:
            broker.settings["dLegerPeers"] = peers


def three_brokers(mode: str, folder: Path, **settings: object) -> Group:
    if mode == "vote":
        return Voting(folder, **settings)
    group = Controlled(folder, **settings)
    for name in ("one", "two", "three"):
        group.add(name)
    return group


def elected_master(group: Group) -> Broker:
    """Wait until a master is registered, and waits for all other brokers."""
    found: list[Broker] = []

    def complete() -> bool:
        ports = re.findall(rb'[{,]"?0"?:"127.0.0.1:(\d+)"', call(group.ns_ports[0], CLUSTER_INFO)[2])
        found[:] = [broker for broker in group.brokers if str(broker.port).encode() in ports]
        if found and isinstance(group, Controlled):
            return group.view()[0:3:2] == (found[0].port, {broker.port for broker in group.brokers})
        return bool(found) and json.loads(call(found[0].port, RUNTIME_INFO)[2])["table"]["haInSync"] == "3"

    wait_for(complete, "the group is complete", 120)
    return found[0]


class OwnLoad(threading.Thread):
    """trmq's producer and consumer. `answers` has the form of the Java driver's."""

    def __init__(self, name_server: str, retry_in_group: float | None) -> None:
        super().__init__(daemon=True)
        self.name_server, self.options = name_server, {"retry_in_group": retry_in_group} if retry_in_group else {}
        self.answers: list[dict[str, Any]] = []
        self.delivered: Counter[str] = Counter()
        self.sends = self.runs = True

    def run(self) -> None:
        trio.run(self._run)

    async def _run(self) -> None:
        async with trmq.connect(self.name_server) as mq, mq.producer(**self.options) as producer, trio.open_nursery() as nursery:
            nursery.start_soon(self._consume, mq)
            while self.runs:
                if self.sends:
                    nursery.start_soon(self._send, producer)
                await trio.sleep(2 * PAUSE_S)
            nursery.cancel_scope.cancel()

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


class Rounds:
    """The group must be running. `pauses` has the ms without an acknowledgement in each round, by client and fault."""

    def __init__(self, group: Group, java: Driver, retry_in_group: float | None = None) -> None:
        self.group, self.java = group, java
        self.own = OwnLoad(group.name_server, retry_in_group)
        self.answers = {"java": [], "trmq": self.own.answers}
        self.pauses: defaultdict[tuple[str, str], list[int]] = defaultdict(list)

    def begin(self) -> None:
        wait_for(lambda: self.java(do="send", topic=TOPIC, poll=1000, timeout=3000, messages=[{"body": "x"}]), "a first message")
        self.java(do="load", topic=TOPIC, threads=4, pause_us=PAUSE_S * 1e6)
        self.own.start()

    def play(self, fault: str) -> None:
        """`fault` is kill, pause or stop."""
        old = elected_master(self.group)
        for client in self.answers:
            self._answer_from(client, now_ms(), lambda port: port == old.port)
        began = now_ms()
        getattr(old, fault)()
        for client, answers in self.answers.items():
            first = self._answer_from(client, began, lambda port: port != old.port)
            last = max(one["ended"] for one in answers if port_of(one) == old.port and one["ended"] <= min(first, began + 50))
            self.pauses[client, fault].append(first - last)
        old.resume() if fault == "pause" else old.start_and_wait()

    def _answer_from(self, client: str, since: int, wanted: Any) -> int:
        """The time of the first acknowledgement after `since` by a broker whose port is wanted."""
        answers, found = self.answers[client], []

        def came() -> bool:
            self.answers["java"] += self.java(do="answers")
            found[:] = [one["ended"] for one in answers[-5000:] if one["ended"] >= since and wanted(port_of(one))]
            return bool(found)

        wait_for(came, f"the {client} client gets an acknowledgement", 120)
        return min(found)

    def check(self) -> dict[str, int]:
        """End the load, and check each acknowledged message in every log and at the consumer. Returns counts."""
        self.answers["java"] += self.java(do="load_stop")["answers"]
        self.own.sends = False
        master, brokers = elected_master(self.group), self.group.brokers
        acked = [one for answers in self.answers.values() for one in list(answers)]
        wait_for(lambda: all(one["id"] in self.own.delivered for one in acked), "the consumer has every acknowledged message", 120)
        self.own.runs = False
        self.own.join()
        wait_for(lambda: len({commit_log_end(broker.port) for broker in brokers}) == 1, "all logs have one end")
        for broker in brokers:
            check_equal(master.store, broker.store)
            assert "Traceback" not in broker.output()
        records = Log(master.store).by_offset()
        for one in acked:
            record = records.get(offset_of(one["offset_id"]))
            assert record is not None, one
            assert (record.unique_key, record.queue, record.queue_offset) == (one["id"], one["queue"], one["offset"])
        stored = Counter(record.unique_key for record in records.values() if record.unique_key)
        twice = {"stored twice": stored.total() - len(stored), "delivered twice": self.own.delivered.total() - len(self.own.delivered)}
        return dict(Counter(one["status"] for one in acked)) | twice

    def report(self) -> str:
        def spread(values: list[int]) -> str:
            p90 = quantiles(values, n=10, method="inclusive")[-1] if len(values) > 1 else values[0]
            return f"{len(values)} rounds, min {min(values)}, median {median(values):.0f}, p90 {p90:.0f}, max {max(values)} ms"

        return "\n".join(f"{client} client, {fault}: {spread(values)}" for (client, fault), values in sorted(self.pauses.items()))


def port_of(answer: dict[str, Any]) -> int:
    """The port of the broker that stored the message."""
    return int(answer["offset_id"][8:16], 16)
