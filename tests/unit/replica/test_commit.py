"""The rules that commit a record of an elected master."""

from __future__ import annotations

from trmq.config import BrokerConfig
from trmq.replica.commit import CommitRule, Majority
from trmq.replica.sync_state_set import SyncStateSet


class Master:
    """Broker 1, whose log ends at `end`."""

    def __init__(self, *members: int, **config: object) -> None:
        self.end, self.now, self.woken = 100, 0.0, False
        self.set = SyncStateSet(BrokerConfig(**config), 1, lambda: self.end, lambda: self.now, lambda: setattr(self, "woken", True))
        self.set.start = 100
        self.set.confirmed({1, *members}, 1, self.now)
        for member in members:
            ack(self.set, member, 100)


def ack(rule: CommitRule, broker_id: int, offset: int) -> int:
    rule.replicas.report(broker_id, "ip", broker_id, offset)
    return rule.advance()


def leave(rule: CommitRule, broker_id: int) -> None:
    rule.replicas.leave(broker_id, "ip", broker_id)


def test_a_majority_commits_earlier_epochs_only_with_a_record_of_its_own() -> None:
    rule = Majority(lambda: 150, frozenset({2, 3}))
    rule.start = 100
    assert [ack(rule, 2, 100), ack(rule, 9, 150), ack(rule, 2, 150)] == [0, 0, 150]


def test_a_deposed_master_commits_nothing_more() -> None:
    rule = Majority(lambda: 150, frozenset({2, 3}))
    rule.start, rule.over = 100, True
    assert ack(rule, 2, 150) == 0
    assert rule.refusal()


def test_a_lost_member_counts_until_the_controller_has_removed_it() -> None:
    master = Master(2)
    leave(master.set, 2)
    master.end = 200
    assert master.set.propose() == {1}
    assert master.set.advance() == 100
    master.set.confirmed({1}, 2, master.now)
    assert (master.set.advance(), master.set.copied) == (200, 100)


def test_a_slave_that_is_never_quite_at_the_end_joins_when_sends_have_waited_for_it() -> None:
    master = Master()
    ack(master.set, 2, 50)
    assert master.set.propose() is None
    master.end = 200
    assert ack(master.set, 2, 100) == 200
    assert master.woken
    assert master.set.propose() is None, "it lacks committed records"
    master.end = 300
    assert ack(master.set, 2, 200) == 200
    assert master.set.propose() == {1, 2}


def test_a_proposal_without_an_answer_still_counts_and_a_refused_one_does_not() -> None:
    for refused in (False, True):
        master = Master()
        ack(master.set, 2, 100)
        proposal = master.set.propose()
        assert proposal == {1, 2}
        if refused:
            master.set.refused(proposal)
        leave(master.set, 2)
        master.end = 200
        assert master.set.propose() is None
        assert (master.set.advance(), master.set.stuck) == ((200, False) if refused else (100, True))


def test_a_master_goes_on_alone_if_the_controller_refuses_the_smaller_set() -> None:
    master = Master(2, 3)
    leave(master.set, 3)
    assert master.set.propose() == {1, 2}
    master.set.refused(frozenset({1, 2}))
    assert master.set.propose() == {1}


def test_a_member_that_returns_without_committed_records_is_removed() -> None:
    master = Master(2)
    master.set.advance()
    ack(master.set, 2, 50)
    assert master.set.propose() == {1}


def test_without_all_acks_the_lease_ends_the_sends_of_a_master_that_is_cut_off() -> None:
    master = Master(2, all_ack_in_sync_state_set=False, in_sync_replicas="1")
    leave(master.set, 2)
    assert master.set.refusal() is None
    master.now = 2.1
    assert "neither the controller" in (master.set.refusal() or "")
