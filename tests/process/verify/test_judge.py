"""Which conclusions the observations allow. A false violation is worse than a missed one."""

from __future__ import annotations

import pytest
import trio

from trmq.client import SendResult, SendStatus
from trmq.message import MessageQueue
from trmq.verify.judge import (
    HELD,
    UNSEEN,
    VIOLATED,
    Finding,
    Witness,
    acknowledgements,
    believable,
    follows_from_loss,
    used_again,
    was_away,
)
from trmq.verify.members import SILENT, BrokerWatcher, WatchedBroker, copies_promised
from trmq.verify.observer import Attempt, Observer
from trmq.verify.plan import Expect, Plan
from trmq.verify.workload import body_of
from trmq_specs.checker import check
from trmq_specs.history import Event, History, MessageDelivered, NodeStopped, QueueRead, SendAttempted, SendFinished

PLAN = Plan(namesrv="")
TOPIC, GROUP = "T", "g"


@pytest.mark.parametrize(
    ("away", "at", "ended", "fault", "found"),
    [
        (("down", 1.0, 9.0), 3.0, 4.0, "kill", "down"),
        (("down", 1.0, 9.0), 1.5, 4.0, "kill", ""),  # its last report may still have been under way
        (("down", 1.0, 9.0), 3.0, 9.5, "kill", ""),  # it may have been back
        (("down", 1.0, 30.0), 3.0, 4.0, "close", ""),  # asked to stop, it may still write
        (("down", 1.0, 30.0), 13.0, 14.0, "close", "down"),
        (("paused", 1.0, 9.0), 3.0, 4.0, "kill", "paused"),
        (("silent", 1.0, 9.0), 3.0, 4.0, "kill", ""),  # perhaps only slow: the run did not stop it
    ],
)
def test_a_slave_counts_as_away_only_if_it_surely_was(
    away: tuple[str, float, float], at: float, ended: float, fault: str, found: str
) -> None:
    member = WatchedBroker("a:1", GROUP, 1, away=[away])
    assert was_away(member, Attempt(at, "m:1", GROUP, 0, "OK", ended), Plan(namesrv="", fault=fault)) == found


async def test_a_question_under_way_when_a_slave_is_paused_costs_no_witnesses(autojump_clock: trio.testing.MockClock) -> None:
    members, member = BrokerWatcher.__new__(BrokerWatcher), WatchedBroker("a:1", GROUP, 1)
    members.plan, members.observer, members.known = PLAN, Observer(TOPIC, "cg"), {"a:1": member}
    members.changed = trio.lowlevel.ParkingLot()
    members.struck_at, members.struck_s, members.pausing = 0, 2.0, True
    for asked in (1.9, 4.0, 6.0):
        await trio.sleep(asked + 1.0 - members.observer.now)
        members._is_away("a:1", SILENT, asked)
    assert was_away(member, Attempt(5.1, "m:1", GROUP, 0, "OK", 5.9), PLAN) == "paused"


@pytest.mark.parametrize(
    ("role", "in_sync", "expect", "copies"),
    [
        ("ASYNC_MASTER", "1", Expect.auto, 1),
        ("SYNC_MASTER", "1", Expect.auto, 2),
        ("SYNC_MASTER", "3", Expect.auto, 3),
        ("SYNC_MASTER", "all", Expect.auto, 2),
        ("SYNC_MASTER", "2", Expect.master, 1),
        ("ASYNC_MASTER", "1", Expect.slave, 2),
    ],
)
def test_what_send_ok_is_taken_to_say(role: str, in_sync: str, expect: Expect, copies: int) -> None:
    assert copies_promised(WatchedBroker("a:1", GROUP, 0, {"brokerRole": role, "inSyncReplicas": in_sync}), expect) == copies


VOTERS = {"enableDLegerCommitLog": "true", "dLegerPeers": "n0-a:1;n1-b:1;n2-c:1"}
CONTROLLED = {"enableControllerMode": "true", "allAckInSyncStateSet": "true", "inSyncReplicas": "2"}


@pytest.mark.parametrize("role", ["SYNC_MASTER", "SLAVE"])
@pytest.mark.parametrize(
    ("config", "copies"),
    [
        (VOTERS | {"inSyncReplicas": "3"}, 2),
        (VOTERS | {"dLegerPeers": "n0-a:1;n1-b:1;n2-c:1;n3-d:1;n4-e:1;"}, 3),
        (CONTROLLED, 2),
        (CONTROLLED | {"inSyncReplicas": "1"}, 1),
        (CONTROLLED | {"allAckInSyncStateSet": "false"}, 1),
    ],
)
def test_the_promise_of_an_elected_master_does_not_depend_on_its_later_role(role: str, config: dict[str, str], copies: int) -> None:
    assert copies_promised(WatchedBroker("a:1", GROUP, 0, config | {"brokerRole": role}), Expect.auto) == copies


async def test_an_elected_master_that_restarts_is_not_taken_for_the_master() -> None:
    members, old = BrokerWatcher.__new__(BrokerWatcher), WatchedBroker("a:1", GROUP, 0, VOTERS, state="down")
    members.plan, members.observer, members.changed = PLAN, Observer(TOPIC, "cg"), trio.lowlevel.ParkingLot()
    members.known, members.mended_s = {"a:1": old}, 0.0
    members._answers("a:1", 1.0)
    assert not members.all_groups_have_a_master()


async def test_a_master_whose_death_no_probe_has_seen_must_answer_again() -> None:
    members = BrokerWatcher.__new__(BrokerWatcher)
    members.changed, members.mended_s = trio.lowlevel.ParkingLot(), 2.0
    members.known = {"a:1": WatchedBroker("a:1", GROUP, 0)}
    members._answers("a:1", 1.9)
    assert not members.all_groups_have_a_master()
    members._answers("a:1", 2.1)
    assert members.all_groups_have_a_master()


@pytest.mark.parametrize(("probes", "faults"), [(2, {"kill"}), (9, {"kill", "disk"})])
async def test_a_role_change_is_not_taken_for_a_lost_disk(autojump_clock: trio.testing.MockClock, probes: int, faults: set[str]) -> None:
    members = BrokerWatcher.__new__(BrokerWatcher)
    members.plan, members.observer, members.changed = Plan(namesrv="", fault="disk"), Observer(TOPIC, "cg"), trio.lowlevel.ParkingLot()
    members.known, members.struck_at, members.pausing = {"a:1": WatchedBroker("a:1", GROUP, 1, VOTERS)}, 0, False
    for _ in range(probes):
        members._is_away("a:1", "down", members.observer.now)
        await trio.sleep(0.1)
    assert {stop.how for stop in History(tuple(members.observer.events)).all(NodeStopped)} == faults


@pytest.mark.parametrize(("config", "at_once"), [({"brokerRole": "SYNC_MASTER"}, VIOLATED), (CONTROLLED, UNSEEN)])
async def test_an_elected_master_may_wait_for_a_dead_slave(config: dict[str, str], at_once: str) -> None:
    members, observer = BrokerWatcher.__new__(BrokerWatcher), Observer(TOPIC, "cg")
    members.known = {"m:1": WatchedBroker("m:1", GROUP, 0, config), "s:1": WatchedBroker("s:1", GROUP, 1, away=[("down", 0.0, 9.0)])}
    observer.send_began("m", "key").attempts.append(Attempt(2.0, "m:1", GROUP, 0, "SLAVE_NOT_AVAILABLE", 4.9))
    assert [finding.state for finding in acknowledgements(observer, members, PLAN)] == [HELD, HELD, at_once]


def test_without_witnesses_nothing_is_said_to_hold() -> None:
    assert Finding("P", "", "").state == UNSEEN
    assert Finding("P", "", "", 1).state == HELD
    assert Finding("P", "", "", 1, [Witness("")]).state == VIOLATED


async def test_a_loss_is_blamed_once() -> None:
    observer = Observer(TOPIC, "cg")
    lost, later, other = (observer.send_began(id, "key") for id in ("lost", "later", "other"))
    loss, order, notes = Finding("P-LOSS-1", "", "", 3, [Witness("", (lost,))]), Finding("P-HIS-7", "", "", 3), list[str]()
    order.violations = [Witness("", (later, lost)), Witness("", (later, other))]
    follows_from_loss([loss, order, Finding("P-HIS-2", "", ""), Finding("P-HIS-5", "", "")], notes)
    assert [witness.traces for witness in order.violations] == [(later, other)]
    assert (order.witnesses, len(loss.violations), len(notes)) == (2, 1, 1)


def test_of_a_group_that_nobody_could_read_nothing_is_owed() -> None:
    events = [SendFinished(id, "OK", group=group, queue=(TOPIC, 0), queue_offset=0) for id, group in (("m1", "a"), ("m2", "b"))]
    assert [event.id for event in believable(events, {"b"}) if isinstance(event, SendFinished)] == ["m2"]


async def test_places_that_a_lost_message_left_are_known() -> None:
    observer = Observer(TOPIC, "cg")
    queue = MessageQueue(TOPIC, "a", 0)
    for offset, id in enumerate(("m0", "m1", "gone")):
        observer.given("c", id, queue, offset)
    observer.events.append(QueueRead((TOPIC, 0), "a", 0, ("m0", "m1", "new", "later")))
    assert used_again(observer) == {"new"}
    assert [event.id for event in observer.events if isinstance(event, MessageDelivered)] == ["m0", "m1", "gone"]


async def test_the_longest_time_without_an_answer_counts_to_the_end(autojump_clock: trio.testing.MockClock) -> None:
    observer = Observer(TOPIC, "cg")
    queue = MessageQueue(TOPIC, "a", 0)
    for _ in range(3):
        await trio.sleep(1.0)
        trace = observer.send_began(f"m{len(observer.traces)}", "key")
        observer.attempt_stored(
            trace, observer.attempt_began(trace, "p", queue, "a:1"), SendResult(SendStatus.SEND_OK, "key", "", queue, 0)
        )
    assert observer.longest_gap(5.5) == (2.5, 3.0)


def test_bodies_show_every_alteration() -> None:
    body = body_of("p1.0.1")
    assert body == body_of("p1.0.1")
    assert body != body_of("p1.0.2")
    assert body.partition(b" ")[0] == b"p1.0.1"


def test_a_member_that_is_losing_a_queue_may_still_hand_on_what_it_has() -> None:
    """c1 continues at its own position while c2 restarts at the committed offset. But c1 itself must not go backwards."""
    sent: list[Event] = [SendAttempted(f"m{n}", "p", "a", 0, topic=TOPIC) for n in range(12)]
    owners = [*(("c1", n) for n in range(10)), ("c3", 10), ("c2", 3), ("c2", 4)]
    fair = [*owners, ("c1", 10), ("c2", 5)]
    unfair = [*owners, ("c2", 8)]
    for trace, broken in ((fair, []), (unfair, ["H7"])):
        given = [MessageDelivered(who, f"m{n}", (TOPIC, 0), "a", n) for who, n in trace]
        assert check(History((*sent, *given))).broken() == broken


@pytest.mark.parametrize(
    ("at", "status", "state"), [(8.0, "SLAVE_NOT_AVAILABLE", HELD), (20.0, "SLAVE_NOT_AVAILABLE", VIOLATED), (8.0, "OK", VIOLATED)]
)
async def test_the_wait_for_a_master_to_start_is_not_a_wait_for_its_slave(at: float, status: str, state: str) -> None:
    members, observer = BrokerWatcher.__new__(BrokerWatcher), Observer(TOPIC, "cg")
    members.known = {
        "m:1": WatchedBroker("m:1", GROUP, 0, {"brokerRole": "SYNC_MASTER"}, away=[("down", 1.0, 10.0)]),
        "s:1": WatchedBroker("s:1", GROUP, 1, away=[("down", 1.0, 60.0)]),
    }
    observer.send_began("m", "key").attempts.append(Attempt(at, "m:1", GROUP, 0, status, at + 3.6))
    assert {finding.clause: finding.state for finding in acknowledgements(observer, members, PLAN)}["P-ACK-9"] == state
