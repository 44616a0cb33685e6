"""What a standby refuses, and what a broker reports of its group's sites. `Replicas.standbys` keeps them out of a master's counts."""

from __future__ import annotations

from msgspec.structs import replace

from trmq.broker.base.reading_rule import unless_damaged
from trmq.broker.state.open_store import OpenStore
from trmq.broker.tables.forced_tails import ForcedTails
from trmq.log import Store
from trmq.replica.commit import CommitRule
from trmq.replica.standing.assignment import Failover
from trmq.wire.bodies.sites import SiteState
from trmq.wire.codes import ResponseCode
from trmq.wire.hand_over import NeedsMaster
from trmq.wire.names import TOOLS_GROUP


def refuse_at_standby(opened: OpenStore, group: str, code: ResponseCode = ResponseCode.SERVICE_NOT_AVAILABLE) -> None:
    """Raises `NeedsMaster` for a consumer's request at a standby. Its client keeps its offset, and tries again. Tools may read here."""
    if opened.broker.is_slave and opened.failover is not None and opened.failover.is_standby and group != TOOLS_GROUP:
        raise NeedsMaster(
            f"the broker at {opened.broker.public_address} is a standby: ask the master of {opened.broker.config.broker_name}", code
        )


def with_log_state(store: Store, forced_tails: ForcedTails, failover: Failover, state: SiteState) -> SiteState:
    """Add the fields that the vote does not know. This reads the log."""
    state = replace(state, complete_until_ms=_complete_until_ms(store, failover), lost_messages=forced_tails.lost_messages)
    if store.min_phy and (oldest_ms := store.earliest_ms()) > 0:
        state = replace(state, log_start_ms=store.corrected(store.min_phy, oldest_ms))
    if (rule := failover.serving.rule) is None or rule.over:
        return state
    ids = {f"n{broker_id - 1}": broker_id for broker_id in sorted(failover.standby_ids)}
    connected = [member for member in ids if rule.replicas.identified.get(ids[member], -1) >= 0]
    behind_s = {member: _behind_s(store, rule, ids[member]) for member in ids if member in (*connected, *state.expected_standbys)}
    return replace(state, connected_standbys=connected, behind_s=behind_s)


def _complete_until_ms(store: Store, failover: Failover) -> int:
    """The corrected store time at the log offset of the newest of `failover.marks`, or 0 if it is unknown."""
    if (mark := failover.marks.newest()) is None or not (stored_ms := unless_damaged(store.time_at, mark.phy)):
        return 0
    return store.corrected(mark.phy, stored_ms)


def _behind_s(store: Store, rule: CommitRule, broker_id: int) -> float:
    """The age in seconds of the oldest committed record that this standby lacks, or 0.

    A standby that this master has never heard lacks at least the master's own epoch.
    """
    end = max(rule.replicas.last_ack(broker_id, rule.start), store.min_phy)
    if end >= rule.committed or not (stored_ms := unless_damaged(store.stored_from_ms, end)):
        return 0.0
    return max(0, store.now_ms() - store.corrected(end, stored_ms)) / 1000
