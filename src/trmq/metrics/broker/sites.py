"""A voting group's standbys, and what a forced switch needs or has left behind."""

from __future__ import annotations

from functools import partial

from trmq.broker.serving.switching.standby import with_log_state
from trmq.broker.tables.forced_tails import ForcedTails
from trmq.errors import DiskFull
from trmq.log import Store
from trmq.log.base.cold_reads import read_in_steps
from trmq.metrics.family import Family, Points
from trmq.replica.standing.assignment import Failover

STANDBY = Family("gauge", "trmq_standby", "1 on a standby")
CONNECTED = Family("gauge", "trmq_standby_connected", "1 while a standby copies this master's log", "standby")
LAG = Family("gauge", "trmq_standby_lag_seconds", "The age of the oldest committed record that a standby lacks", "standby")
AWAITS_CONSENT = Family(
    "gauge",
    "trmq_awaits_consent",
    "1 while the group waits for an operator's confirmation, because most voters have returned with empty data directories",
)
LOST = Family("gauge", "trmq_lost_messages", "Messages that a forced switch has left on this broker, and that nobody has sent again")


def site_points(store: Store, failover: Failover | None, forced_tails: ForcedTails) -> Points:
    if failover is None or failover.sites is None:
        return
    state = failover.sites.state()
    yield STANDBY, (), int(failover.is_standby)
    yield AWAITS_CONSENT, (), int(bool(state.empty_majority))
    try:
        state = yield from read_in_steps(store.disk, partial(with_log_state, store, forced_tails, failover, state))
    except DiskFull:  # no descriptor is free for an old segment
        return
    yield LOST, (), state.lost_messages
    for member, behind_s in state.behind_s.items():
        yield CONNECTED, (member,), int(member in state.connected_standbys)
        yield LAG, (member,), behind_s
