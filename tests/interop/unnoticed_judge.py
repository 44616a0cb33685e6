"""Judges what the applications of `interop.unnoticed` see of each failover, and prints that when the round ends."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from statistics import median
from typing import NamedTuple

from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.rounds import Load, Strike
from support.waiting import NotInTime, now_ms, wait_until
from trmq_specs.clause import Verdict
from trmq_specs.history import History

from .applications import Application, EveryWay, Send
from .stores import Log, Record

GO_ON_MS = 3000
IN_TIME_MS = 2000
"""On a busy machine an election or a hand-over may take longer than a send may."""
PATIENCE_S = 120
ROUND_PATIENCE_S = 40
"""Longer than the clients' periods of 30 s, so that a consumer that stands does not spoil the next round."""
WARM_MS = 2000
POLL_S = 0.05


class Failovers(Load):
    """`pauses` has the ms without an acknowledgement and `failed` the failed sends, by fault, application and way."""

    def __init__(self, group: Cluster, applications: Sequence[Application]) -> None:
        self.group, self.applications = group, applications
        self.pauses: defaultdict[tuple[str, str, str], list[int]] = defaultdict(list)
        self.failed: Counter[tuple[str, str, str]] = Counter()

    def begin(self) -> None:
        for one in self.applications:
            wait_until(lambda one=one: {"sync-0", "async-0"} <= one.read().received.keys(), f"{one.name} consumes", PATIENCE_S)

    def before(self, strike: Strike) -> None:
        self.struck_ms = now_ms()

    def during(self, strike: Strike, state: str) -> None:
        self.first_ack_ms = wait_until(lambda: self._first_ack(strike.victim), "a new master acknowledges a send", PATIENCE_S, POLL_S)
        self._wait_for_acks(self.first_ack_ms)

    def after(self, strike: Strike) -> None:
        self.group.wait_for_master()
        self.healed_ms = now_ms()
        self._wait_for_acks(self.healed_ms)
        for one in self.applications:
            for way in one.ways:
                self.pauses[strike.fault, one.name, way].append(one.longest_pause(way, self.struck_ms, self.healed_ms))
                self.failed[strike.fault, one.name, way] += len(one.failed(way, self.struck_ms))

    def _first_ack(self, old: Broker) -> int | None:
        heirs = {peer.port for peer in self.group.peers_of(old)}
        acked = (send for one in map(Application.read, self.applications) for way in one.ways for send in one.acked(way, self.struck_ms))
        return min((send.ended for send in acked if send.port in heirs), default=None)

    def _wait_for_acks(self, since: int) -> None:
        for one in self.applications:
            for way in one.ways:
                self._wait(lambda one=one, way=way: one.read().acked(way, since), f"{one.name} gets an ack for a {way} send")

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        wait_until(condition, what, PATIENCE_S, POLL_S)


class Copies:
    """Follows the masters' logs."""

    def __init__(self, group: Cluster) -> None:
        self.group = group
        self.ends = {broker.setting("brokerName"): 0 for broker in group.brokers}
        self.places: dict[tuple[str, str], str] = {}

    def repeated(self) -> Iterator[tuple[Record, str]]:
        """The new records that are a message's second copy, with the places of both. Keys tell, because Go's batches have no ids."""
        for name, end in self.ends.items():
            log = Log(self.group.wait_for_master(name).store, end)
            self.ends[name] = log.end
            for record in log.records:
                shared = record.topic.endswith(("_TRANS_HALF_TOPIC", "_REPLY_TOPIC"))
                key = record.unique_key if shared else record.keys
                place = f"{name}:{record.offset}"
                is_send = key and not record.is_copy_of_half and not record.topic.startswith("%RETRY%")
                if is_send and (first := self.places.setdefault((record.topic, key), place)) != place:
                    yield record, f"{first} and {place}"


class Finding(NamedTuple):
    round: int
    kind: str
    who: str
    count: int
    example: str


class Unnoticed(Failovers):
    """It collects `findings`, and goes on. `outages` has the ms from each fault to the new master's first ack, by round.

    `stalls` has, by fault and application, the ms from that ack until each consumer got a newer message. If a message that was sent
    later in the round took longer than that, its time counts, because a single queue can stand.
    """

    applications: Sequence[EveryWay]

    def __init__(self, group: Cluster, applications: Sequence[EveryWay]) -> None:
        super().__init__(group, applications)
        self.findings: list[Finding] = []
        self.outages: dict[int, int] = {}
        self.stalls: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
        self._copies, self._round = Copies(group), 0
        self._reported: set[tuple[str, str, str]] = set()

    def begin(self) -> None:
        """Earlier sends are not judged: a cold JVM may time out, and a new consumer begins at the end of its queues."""
        wait_until(self._warm, "all send and consume", PATIENCE_S, 0.2, despite=(NotInTime,))
        list(self._copies.repeated())
        self._warm_ends = dict(self._copies.ends)
        self._warm_ms = self._judged_ms = now_ms()

    def _warm(self) -> bool:
        since, until = now_ms() - WARM_MS, now_ms() - WARM_MS // 4
        cold = []
        for one in self.applications:
            one.read()
            cold += [f"{one.name} {way}" for way in one.ways if one.failed(way, since) or not one.acked(way, since)]
            cold += [f"{one.name} {kind}" for kind in one.consumers if not one.deliveries[kind] or one.lacks(kind, since, until)]
        if cold:
            raise NotInTime(", ".join(cold))
        return True

    def before(self, strike: Strike) -> None:
        super().before(strike)
        self._round = strike.number

    def after(self, strike: Strike) -> None:
        self._find_copies()  # first, because only the acks that follow show that no failover can take these records back
        super().after(strike)
        until = now_ms()
        self._wait_for_deliveries(self.first_ack_ms, until, ROUND_PATIENCE_S)
        self.outages[self._round] = self.first_ack_ms - self.struck_ms
        for one in self.applications:
            self.stalls[strike.fault, one.name].append(max(self._stall(one, consumer, until) for consumer in one.consumers))
            self._judge(one, self._judged_ms)
        self._judged_ms = self.struck_ms
        stalls = ", ".join(f"{one.name} {self.stalls[strike.fault, one.name][-1]}" for one in self.applications)
        fault = f"{strike.fault} of {strike.victim.name} at {self.struck_ms}"
        print(f"{self._round}. {fault}: first ack after {self.outages[self._round]} ms; then deliveries after {stalls}", flush=True)

    def check(self) -> None:
        for one in self.applications:
            one.end_sends()
        until = now_ms()
        self._wait_for_deliveries(self._warm_ms, until, PATIENCE_S)
        self._ended_ms = until
        self._copies.ends, self._copies.places = self._warm_ends, {}
        self._find_copies()
        for one in self.applications:
            self._judge(one, self._warm_ms)
            stored = {key for topic, key in self._copies.places if topic.startswith(f"{one.name}-")}
            for consumer, ways in one.consumers.items():
                who, received = f"{one.name} {consumer}", one.deliveries[consumer]
                missed = [send for send in one.owed(consumer, self._warm_ms, until) if send.key not in received or send.key not in stored]
                for way in ways:
                    self._report("missed", f"{who} {way}", [_told(send) for send in missed if send.key.startswith(way)])
                self._report("not subscribed", who, [key for key in received if key.partition("-")[0] not in ways])

    def depends_on_speed(self, finding: Finding) -> bool:
        slow_rounds = {number for number, ms in self.outages.items() if ms >= IN_TIME_MS}
        timed_out = finding.kind in ("failed", "stored twice") and finding.round in slow_rounds
        given_up = finding.kind == "missed" and finding.who.endswith("oneway") and bool(slow_rounds)  # `check` finds these at the end
        return finding.kind == "late" or timed_out or given_up

    def histories(self) -> Iterator[tuple[History, list[str]]]:
        """The clauses are about acknowledged messages, so only `check` judges the one-way sends."""
        for one in self.applications:
            for consumer, ways in one.consumers.items():
                clauses = ["P-APP-1", "P-APP-4"] if consumer == "orderly" else ["P-APP-1"]
                yield from ((one.history(consumer, way, self._warm_ms, self._ended_ms), clauses) for way in ways if way != "oneway")

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        try:
            wait_until(condition, what, ROUND_PATIENCE_S, POLL_S)
        except NotInTime as error:
            self._report("stuck", f"round {self._round}", [str(error)])

    def _wait_for_deliveries(self, since: int, until: int, seconds: float) -> None:
        def delivered() -> bool:
            return not any(one.read().lacks(consumer, since, until) for one in self.applications for consumer in one.consumers)

        with suppress(NotInTime):  # the caller names what is missing
            wait_until(delivered, "the consumers have all messages", seconds)
        for one in self.applications:
            one.read()

    def _stall(self, one: EveryWay, consumer: str, until: int) -> int:
        times, now = one.deliveries[consumer], now_ms()
        newer = [send for way in one.consumers[consumer] for send in one.acked(way, self.first_ack_ms)]
        went_on = min((at for send in newer if (at := times.get(send.key, now)) >= self.first_ack_ms), default=now)
        waits = {send.key: times.get(send.key, now) - send.ended for send in one.owed(consumer, self.first_ack_ms, until)}
        waits = {f"the first of round {self._round}": went_on - self.first_ack_ms} | waits
        self._report("late", f"{one.name} {consumer}", [f"{key} after {ms} ms" for key, ms in waits.items() if ms > GO_ON_MS])
        return max(waits.values())

    def _judge(self, one: EveryWay, since: int) -> None:
        for way in one.ways:
            self._report("failed", f"{one.name} {way}", [_told(send) for send in one.failed(way, since) if send.began >= self._warm_ms])
        order = Verdict().judge(one.history("orderly", "selector", since, now_ms()), ["P-APP-4"])
        self._report("out of order", one.name, list(map(str, order.violations)))

    def _find_copies(self) -> None:
        by_topic = defaultdict(list)
        for record, places in self._copies.repeated():
            by_topic[record.topic, record.keys.partition("-")[0]].append(f"{record.keys} {record.unique_key} at {places}")
        for who, cases in by_topic.items():
            self._report("stored twice", " ".join(who), cases)

    def _report(self, kind: str, who: str, cases: list[str]) -> None:
        if new := [case for case in dict.fromkeys(cases) if (kind, who, case) not in self._reported]:
            self._reported.update((kind, who, case) for case in new)
            self.findings.append(Finding(self._round, kind, who, len(new), new[0]))
            print(f"{self._round}. {kind.upper()}: {len(new)} of {who}: {new[0]}", flush=True)

    def table(self) -> str:
        def spread(values: list[int]) -> str:
            return f"{median(values):,.0f} / {max(values):,}"

        names = [one.name for one in self.applications]
        lines = ["In ms, as median / max: the pause of ordered sends; for each client, from the first ack until deliveries go on."]
        lines += [f"| fault | rounds | no ack | {' | '.join(names)} |", "| --- |" + " ---: |" * (2 + len(names))]
        for fault in dict.fromkeys(fault for fault, _ in self.stalls):
            pauses = [ms for name in names for ms in self.pauses[fault, name, "selector"]]
            stalls = [self.stalls[fault, name] for name in names]
            lines += [f"| {fault} | {len(stalls[0])} | {' | '.join(map(spread, [pauses, *stalls]))} |"]
        for one in self.applications:
            acked = sum(len(one.acked(way, self._warm_ms)) for way in one.ways)
            slowest = "{1} to {2} after {0:,} ms".format(*one.slowest(self._warm_ms))
            lines += [f"{one.name}: {acked:,} acknowledged, {one.redelivered:,} delivered again; the slowest was {slowest}"]
        totals = Counter(finding.kind for finding in self.findings for _ in range(finding.count))
        kinds = dict.fromkeys(["failed", "stored twice", "missed", "out of order", "late", *totals])
        return "\n".join([*lines, ", ".join(f"{kind}: {totals[kind]}" for kind in kinds)])


def _told(send: Send) -> str:
    return f"{send.key}, begun at {send.began}, took {send.ended - send.began} ms: {send.detail[:300]}"
