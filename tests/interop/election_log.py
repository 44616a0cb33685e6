"""Judges the logs of a group that elects its master, by the answers that its clients got."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from process.rig.nodes import Broker
from trmq.replica.epochs import EpochList
from trmq_specs.clause import REGISTRY, Verdict
from trmq_specs.history import Event, FinalRead, History, MasterBegan, QueueListed, QueueRead, SendAcknowledged, SendAttempted, SendFinished

from .stores import Log, Record, offset_of, records_at

Answer = dict[str, Any]
"""An acknowledgement, in the form of the Java driver."""


def port_of(answer: Answer) -> int:
    """The port of the broker that stored the message."""
    return int(answer["offset_id"][8:16], 16)


def missing(broker: Broker, acked: list[Answer]) -> list[Answer]:
    """The messages that are not at the log offset, queue and queue offset of their answer."""
    found = records_at(broker.store, [offset_of(one["offset_id"]) for one in acked])
    places = [record and (record.unique_key, record.queue, record.queue_offset) for record in found]
    return [one for one, place in zip(acked, places, strict=True) if place != (one["id"], one["queue"], one["offset"])]


def sends_and_queues(master: Broker, topic: str, answers: Iterable[Answer]) -> Iterator[Event]:
    """Each SEND_OK, and the topic's queues as the master's log has them."""
    group = master.setting("brokerName")
    for one in answers:
        if one["status"] == "SEND_OK":
            yield SendFinished(
                one["id"], "OK", at=one["ended"] / 1000, group=group, queue=(topic, one["queue"]), queue_offset=one["offset"]
            )
    queues = defaultdict(list)
    for record in Log(master.store).records:
        if record.topic == topic:
            queues[record.queue].append(record)
    for queue, records in queues.items():
        yield QueueRead((topic, queue), group, records[0].queue_offset, tuple(record.unique_key for record in records))


def epochs_of(broker: Broker) -> EpochList:
    return EpochList.decode((broker.store / "epochFileCheckpoint").read_bytes())


def check_epochs(brokers: list[Broker], acked: list[Answer]) -> int:
    """Each epoch has one master: by what trmq's brokers logged, and by who stored the messages in it. Returns the number of epochs."""
    claims = {(int(epoch), one.port) for one in brokers for epoch in re.findall(r"as the master of \S+ in epoch (\d+)", one.output())}
    assert claims or all(one.kind == "apache" for one in brokers), "no broker logged its election"
    for epochs in map(epochs_of, brokers):
        claims |= {(epochs.at(offset_of(one["offset_id"])).number, port_of(one)) for one in acked}
    history = History(tuple(MasterBegan(str(port), epoch, epoch) for epoch, port in sorted(claims)))
    assert Verdict().judge(history, ["P-EL-1"]).violations == []
    return len(claims)


def copies_of(master: Broker) -> dict[str, list[Record]]:
    """UNIQ_KEY -> its records."""
    copies = defaultdict(list)
    for record in Log(master.store).records:
        if record.unique_key:
            copies[record.unique_key].append(record)
    return dict(copies)


def unexplained(copies: Mapping[str, list[Record]], acked: Iterable[Answer], attempts: Mapping[str, int]) -> set[str]:
    """The messages with several copies that P-EL-R1 does not allow, or with more copies than attempts (P-DUP-1)."""
    twice = {id: records for id, records in copies.items() if len(records) > 1}
    listed = [(id, record.offset) for id, records in twice.items() for record in records]
    events: list[Event] = [SendAttempted(id, "", "", 0, number + 1) for id in twice for number in range(attempts.get(id, 0))]
    events += [SendAcknowledged(one["id"], "", one["offset"], offset_of(one["offset_id"]), frozenset(), 0) for one in acked]
    history = History((*events, QueueListed("master", tuple(listed)), FinalRead(tuple(id for id, _ in listed))))
    allowed = {id for id, _ in REGISTRY["P-EL-R1"].check(history)}
    return (set(twice) - allowed) | {id for _, id, _ in Verdict().judge(history, ["P-DUP-1"]).violations}


def describe(id: str, records: list[Record], acked: Iterable[Answer], attempts: Counter[str], epochs: EpochList) -> str:
    answered = {offset_of(one["offset_id"]) for one in acked if one["id"] == id}
    places = (f"{one.offset} (epoch {epochs.at(one.offset).number}, {'' if one.offset in answered else 'not '}answered)" for one in records)
    return f"{id}: {attempts[id]} attempts, stored at {' and '.join(places)}"
