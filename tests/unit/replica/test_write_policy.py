"""Quorums, and the quorum that a configuration asks for."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from hypothesis import given
from hypothesis import strategies as st

from trmq.config import BrokerConfig
from trmq.replica.quorum import Quorum, Replicas
from trmq.replica.write_policy import WritePolicy

IDS = st.integers(1, 5)


def policy_with(acks: dict[int, int], **settings: Any) -> WritePolicy:
    """The policy of a SYNC_MASTER whose log ends at 1000."""
    replicas = Replicas()
    for broker_id, offset in acks.items():
        replicas.report(broker_id, "", 0, offset)
    return WritePolicy(BrokerConfig(broker_role="SYNC_MASTER", **settings), cast(Any, SimpleNamespace(max_phy=1000)), replicas)


@given(st.dictionaries(IDS, st.integers(-1, 9)), st.integers(2, 5), st.none() | st.frozensets(IDS))
def test_a_quorum_holds_what_enough_of_its_members_reported(acks: dict[int, int], size: int, among: frozenset[int] | None) -> None:
    members = [offset for broker_id, offset in acks.items() if among is None or broker_id in among]
    expected = max((end for end in range(10) if 1 + sum(offset >= end for offset in members) >= size), default=-1)
    assert policy_with(acks).replicas.held(Quorum(size, among)) == expected


def test_under_all_a_new_peer_does_not_answer_for_a_slow_slave() -> None:
    policy = policy_with({1: 1000, 2: 10}, in_sync_replicas="all")
    quorum = policy.quorum()
    policy.replicas.report(3, "", 0, 1000)
    policy.replicas.report(None, "10.0.0.9", 1, 1000)
    assert policy.replicas.held(quorum) == 10


def test_under_all_an_apache_slave_counts_also_if_it_connects_later() -> None:
    policy = policy_with({1: 1000}, in_sync_replicas="all")
    policy.registered = {1: "10.0.0.8:10911", 2: "10.0.0.9:10911"}
    quorum = policy.quorum()
    assert policy.replicas.held(quorum) == -1
    policy.replicas.report(None, "10.0.0.9", 1, 900)
    assert policy.replicas.held(quorum) == policy.replicas.held(policy.quorum()) == 900


def test_a_lagging_slave_is_not_in_sync() -> None:
    acks, settings = {1: 950, 2: 900}, {"in_sync_replicas": "3", "ha_max_gap_not_in_sync": 100}
    assert policy_with(acks, **settings).quorum() == Quorum(3)
    assert policy_with(acks, **settings).confirm_limit() == 950
    assert policy_with(acks, enable_auto_in_sync_replicas=True, **settings).quorum() == Quorum(2)
    assert policy_with(acks, min_in_sync_replicas=2, **settings).refusal() is None
    assert "2 copies are in sync" in str(policy_with(acks, min_in_sync_replicas=3, **settings).refusal())
