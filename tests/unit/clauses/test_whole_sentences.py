"""Histories that violate only one part of a clause's sentence, each beside a history that keeps that part."""

from __future__ import annotations

import trmq_specs.history as h
from trmq_specs.features import moving, pop
from unit.clauses.edges import QUEUE, Edge, cluster, delivered, each, handled


def unanswered_until_a_kill(seconds: float) -> list[h.Event]:
    """The flush timeout is 5 s."""
    return [h.PutAccepted("m", QUEUE, 0, 0, 100), h.StoreIdle(seconds, 0, {}, at=seconds), h.StoreStopped("kill")]


def forced_deletion(count: int) -> list[h.Event]:
    before = tuple(range(0, 20_000, 1000))
    return [h.RetentionRan(before, before[count:], {}, 0, 9, due=True, used=0.86, due_above=0.75, force_above=0.85, refuse_above=0.9)]


def copy_after_a_second_ack(at: float) -> list[h.Event]:
    """The message leaves the window at 60 s, and enters it again at 100 s."""
    return [h.ConsumerRemembers("c", 2, 60), handled(0), delivered(100), handled(100), delivered(at)]


def popped_at_the_slave(at: float) -> list[h.Event]:
    """The master is away from 1 s to 30 s."""
    received = pop.JobReceived(at, "g", id=1, queue_id=0, times=0, calm=0, by_slave=True)
    return [pop.JobSent(0, 1, 0), received, pop.JobDone(at, "g", 1), pop.MasterWasAway(30, 1, "g")]


def key_changes_its_queue(*consumed: h.Event) -> list[h.Event]:
    """The consumer finishes m before n in any case."""
    sent = [moving.KeyedAccepted("m", 0, ("a", 0)), moving.KeyedAccepted("n", 0, ("b", 0))]
    return [*sent, moving.KeyedReceived("m"), *consumed, moving.KeyedHandled("n")]


def missing_after_a_deletion(master: str) -> list[h.Event]:
    deletion = h.TableChanged(master, "topics", "T", "", 2)
    return [*cluster(), h.TableSeen("a1", "topics", {"T": "1"}, 1), deletion, h.TableSeen("a1", "topics", {}, 3)]


EDGES = [
    Edge("P-FLUSH-4", "a crash within the time limit", unanswered_until_a_kill(5.05), unanswered_until_a_kill(5.15)),
    Edge("P-CLEAN-4", "ten segments in a round", forced_deletion(10), forced_deletion(11)),
    Edge("P-ONCE-4", "the window's time after a second ack", copy_after_a_second_ack(161), copy_after_a_second_ack(159)),
    Edge("P-POP-6", "10 s after the kill", popped_at_the_slave(10.9), popped_at_the_slave(11.1)),
    Edge(
        "P-MOV-4",
        "finished before the next message is received",
        key_changes_its_queue(moving.KeyedHandled("m"), moving.KeyedReceived("n")),
        key_changes_its_queue(moving.KeyedReceived("n"), moving.KeyedHandled("m")),
    ),
    Edge("P-META-2", "a deletion in the same broker group", missing_after_a_deletion("a0"), missing_after_a_deletion("b0")),
]


@each(EDGES)
def test_the_check_judges_this_part_of_the_sentence(edge: Edge) -> None:
    edge.check()
