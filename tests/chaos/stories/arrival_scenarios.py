"""Scenarios in which acknowledged messages must reach their group despite a power cut or a recreated topic."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import trio

from chaos.scenarios import SCENARIOS, cluster, scenario
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster
from trmq_lab.members import end, join, make_topic
from trmq_specs.history import (
    AnswerReceived,
    History,
    MessageDelivered,
    MessageHandled,
    OffsetAnswered,
    OffsetCommitted,
    PullAnswered,
    SendAnswered,
    SendAttempted,
    SendFinished,
    TopicDeleted,
    TopicDrained,
)

__all__ = ["SCENARIOS"]


GOES = (
    SendAttempted,
    SendAnswered,
    AnswerReceived,
    SendFinished,
    PullAnswered,
    MessageDelivered,
    MessageHandled,
    OffsetCommitted,
    OffsetAnswered,
)


def latest_incarnation(history: History) -> History:
    """Drop the message events before the topic's deletion, except the sends. Most clauses assume one incarnation of a topic."""
    at = next(number for number, event in enumerate(history.events) if isinstance(event, TopicDeleted))
    before = [event for event in history.events[:at] if not isinstance(event, GOES)]
    return replace(history, events=(*before, *history.events[at:]))


async def rest(lab: Cluster, *groups: str) -> None:
    await trio.sleep(65)
    for group in groups:
        lab.note(TopicDrained(group, TOPIC, trio.current_time()))


@scenario
def the_house_loses_its_power(seed: str, patient: bool) -> Iterator[History]:
    """Broker and consumers lose power after the group's offsets are written, but before the log is flushed."""

    async def story(lab: Cluster) -> None:
        await make_topic(lab, 1)
        one = await join(lab, "c1")
        await lab.send_many(4)
        await trio.sleep(25)
        await lab.send_many(8)
        await trio.sleep(11)
        lab.power("a0", kept="none")
        one.power()
        await lab.start_broker("a0")
        await lab.send_many(4)
        await join(lab, "c2")
        await rest(lab, "g")
        await end(lab)

    yield cluster({"a": 0}, story, seed, patient, flush_interval_commit_log=20_000)


@scenario
def a_topic_begins_again(seed: str, patient: bool) -> Iterator[History]:
    """A topic is deleted and recreated. Then its master dies or the slave takes over. A new consumer gets all new messages."""
    for switched, read_s in (False, 12), (True, 12), (False, 0.5):  # the last crash comes before a checkpoint covers the old messages

        async def story(lab: Cluster, switched: bool = switched, read_s: float = read_s) -> None:
            await make_topic(lab, 1)
            one = await join(lab, "c1")
            await lab.send_many(9)
            await trio.sleep(read_s)
            await one.leave()
            began = trio.current_time()
            await (await lab.clients.client("producer")).admin.delete_topic(TOPIC)
            lab.note(TopicDeleted(TOPIC, "a", began, trio.current_time()))
            await trio.sleep(min(3, read_s))
            if switched:
                lab.kill("a0")
                lab.kill("a1")
                await lab.start_broker("a1", 0)
            else:
                lab.kill("a0")
                await lab.start_broker("a0")
            await trio.sleep(3)
            await make_topic(lab, 1)
            await lab.send_many(3)
            await join(lab, "c2")
            await join(lab, "c3", "h")
            await rest(lab, "g", "h")

        yield latest_incarnation(cluster({"a": 1}, story, f"{seed}/{switched}", patient))
