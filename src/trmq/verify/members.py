"""Watches the brokers during `trmq verify`, over separate connections: which there are, their settings, and whether they answer.

A *member* is a broker here. It is *down* if its address refuses connections, and *silent* if it does not answer in time. Silence may only
mean a slow machine. So a member counts as *paused* only during a --pause, and only for probes sent after the pause began. An outage is
recorded as the interval in which it is certain: from the end of the first failed probe to the start of the last one.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs
import trio

from trmq.client import Client
from trmq.client.admin import BrokerInfo
from trmq.config.fields import peer_entries
from trmq.errors import ConnectionLost, RequestTimeout, TrmqError
from trmq.host import Host
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode
from trmq_specs.history import BrokerStarted, NodePaused, NodeResumed, NodeStopped

from .observer import Observer
from .plan import Expect, Plan

UP = "up"
DOWN = "down"
SILENT = "silent"
PAUSED = "paused"
PROBE_EVERY = 0.1
PROBE_TIMEOUT = 1.0
LOOK_EVERY = 1.0
SYNC_MASTER = "SYNC_MASTER"
SLAVE = "SLAVE"
ROLE_CHANGE_S = 0.5
"""Under elections, a running broker may close its port for this long."""
VOTE = "vote"
CONTROLLER = "controller"


@attrs.define
class WatchedBroker:
    """One broker process. `away` lists its outages as (down, silent or paused; from; until)."""

    address: str
    group: str
    broker_id: int
    config: Mapping[str, str] = attrs.field(factory=dict)
    version: str = ""
    state: str = UP
    away: list[tuple[str, float, float]] = attrs.field(factory=list)
    seen_s: float = 0.0
    """When the last probe that it answered was sent."""

    @property
    def role(self) -> str:
        return self.config.get("brokerRole", "ASYNC_MASTER" if self.broker_id == 0 else SLAVE)

    @property
    def election(self) -> str:
        """Who chooses the master of its group: VOTE, CONTROLLER, or "" for an operator."""
        if self.config.get("enableDLegerCommitLog") == "true":
            return VOTE
        return CONTROLLER if self.config.get("enableControllerMode") == "true" else ""

    @property
    def sync_flush(self) -> bool:
        return self.config.get("flushDiskType") == "SYNC_FLUSH"

    def seconds(self, key: str, otherwise: float) -> float:
        """Return the broker's setting `key`, converted from milliseconds to seconds. `otherwise` applies if it is unknown."""
        text = self.config.get(key, "")
        return int(text) / 1000 if text.isdigit() else otherwise


def copies_promised(member: WatchedBroker, expect: Expect) -> int:
    """The number of copies that SEND_OK from this master promises, its own included."""
    text = member.config.get("inSyncReplicas", "")
    in_sync = int(text) if text.isdigit() else 1
    if expect is Expect.master:
        return 1
    if member.election == VOTE:
        return len(peer_entries(member.config.get("dLegerPeers", ""))) // 2 + 1
    if expect is Expect.auto and member.election == CONTROLLER:  # a member of the set that lacks the message may be elected
        return max(1, in_sync) if member.config.get("allAckInSyncStateSet") == "true" else 1
    return max(2, in_sync) if expect is Expect.slave or member.role == SYNC_MASTER else 1


class BrokerWatcher:
    """Finds the brokers at the name server, probes each in a task of its own, and adds their starts and outages to the history.

    `faults.Injector` tells it about each fault. `struck_at` is the position in the history at which the current fault began, or None.
    `pausing` says that the fault is a pause. Tasks wait in `changed` for a change of the brokers' states.
    """

    def __init__(self, plan: Plan, observer: Observer, client: Client, host: Host, nursery: trio.Nursery) -> None:
        self.plan = plan
        self.observer = observer
        self.client = client
        self._nursery = nursery
        self.remoting = RemotingClient(host, nursery, connect_timeout=PROBE_TIMEOUT, credentials=plan.credentials)
        self.known: dict[str, WatchedBroker] = {}
        self.struck_at: int | None = None
        self.struck_s = 0.0
        """When the fault command finished."""
        self.mended_s = 0.0
        """When the last fault was undone. An older answer does not show that a broker runs."""
        self.pausing = False
        self.changed = trio.lowlevel.ParkingLot()

    def master(self, group: str) -> WatchedBroker | None:
        """The last known master of a group, preferably one that answers."""
        found = [member for member in self.known.values() if member.group == group and member.broker_id == 0]
        return min(found, key=lambda member: member.state != UP, default=None)

    @property
    def groups(self) -> list[str]:
        return sorted({member.group for member in self.known.values()})

    def all_groups_have_a_master(self) -> bool:
        """Whether each group's master is up, and has answered a probe since the last fault was undone."""
        masters = map(self.master, self.groups)
        return all(master is not None and master.state == UP and master.seen_s >= self.mended_s for master in masters)

    def away(self) -> list[WatchedBroker]:
        return [member for member in self.known.values() if member.state != UP]

    def may_be_changing_its_role(self, member: WatchedBroker) -> bool:
        """Whether the member's outage is so short that an election may explain it. Call this only for a member that is away.

        Such an outage is no sign that a fault command has hit the member.
        """
        what, since, until = member.away[-1]
        return bool(member.election) and what == DOWN and until - since < min(ROLE_CHANGE_S, self.plan.down / 2)

    # --- probing

    async def look(self) -> None:
        """Ask the name server once for its brokers, and note those that are new or have another role. Errors of the request propagate."""
        for info in await self.client.admin.cluster():
            before = self.known.get(info.address)
            if before is None or (before.group, before.broker_id) != (info.broker_name, info.broker_id):
                await self._introduce(info)

    async def _introduce(self, info: BrokerInfo) -> None:
        """Read the settings of a broker that is new or has another role, and record its start. A new one gets a probing task."""
        member = WatchedBroker(info.address, info.broker_name, info.broker_id, seen_s=self.observer.now)
        try:
            member.config = await self.client.admin.broker_config(info.address)
            runtime = await self.client.admin.broker_runtime(info.address)
        except TrmqError:
            return  # registered, but already stopped; the next query tries again
        member.version = runtime.get("brokerVersionDesc", "")
        new = info.address not in self.known
        if not new:
            member.away = self.known[info.address].away
        self.known[info.address] = member
        self.observer.addresses.add(info.address)
        self._serves(member)
        if new:
            self._nursery.start_soon(self._probe, info.address)

    def _serves(self, member: WatchedBroker) -> None:
        """Add to the history that the member serves, with its role and the number of copies that it promises."""
        need = copies_promised(member, self.plan.expect)
        role = SLAVE if member.broker_id else SYNC_MASTER if need > 1 else "ASYNC_MASTER"
        self.observer.events.append(
            BrokerStarted(
                member.address,
                member.group,
                member.broker_id,
                role,
                member.sync_flush,
                need,
                slave_timeout_s=member.seconds("slaveTimeout", 3.0),
                flush_timeout_s=member.seconds("syncFlushTimeout", 5.0),
                at=self.observer.now,
            )
        )

    async def keep_looking(self) -> None:
        while True:
            await trio.sleep(LOOK_EVERY)
            try:
                await self.look()
            except TrmqError:
                pass  # no name server answers, so the list stays as it is
            self.changed.unpark_all()

    async def _probe(self, address: str) -> None:
        """Send status requests to one broker until cancelled, and record whether it answers."""
        while True:
            asked = self.observer.now
            try:
                await self.remoting.request(address, RequestCode.GET_BROKER_RUNTIME_INFO, timeout=PROBE_TIMEOUT)
                self._answers(address, asked)
            except ConnectionLost as error:
                if error.definite:
                    self._is_away(address, DOWN, asked)
            except RequestTimeout:
                if self.known[address].state != DOWN:
                    self._is_away(address, SILENT, asked)
            except TrmqError:
                pass
            await trio.sleep(PROBE_EVERY)

    def _answers(self, address: str, asked: float) -> None:
        """Note that the broker has answered the probe sent at `asked`. If that ends a stop or a pause, add it to the history."""
        member = self.known[address]
        seen = member.seen_s
        member.seen_s = asked
        if member.state == UP and seen >= self.mended_s:
            return
        was = member.state
        member.state = UP
        if was == DOWN:
            if member.election and not member.broker_id:
                # An elected master has returned, and may have been replaced. It counts as a slave until the next `look` finds its real id.
                member.config = {**member.config, "brokerRole": SLAVE}
                member.broker_id = 1
            self._serves(member)
        elif was != UP and member.away[-1][0] == PAUSED:
            self.observer.events.append(NodeResumed(address, self.observer.now))
        self.changed.unpark_all()

    def _is_away(self, address: str, state: str, asked: float) -> None:
        """Note that the probe sent at `asked` has failed: extend the broker's outage, or begin one. `state` is DOWN or SILENT."""
        member = self.known[address]
        now = self.observer.now
        what = state
        if state == SILENT and self.struck_at is not None and self.pausing and asked >= self.struck_s:
            what = PAUSED
        if member.state == state and member.away and member.away[-1][0] == what:
            began = member.away[-1][1]
            was_unsure = self.may_be_changing_its_role(member)
            member.away[-1] = (what, began, max(began, asked))
            # The outage has become too long for a change of role. So record the stop again, this time as the effect of the fault.
            if was_unsure and not self.may_be_changing_its_role(member):
                self._stopped(member)
            return
        if what == SILENT and member.away and member.away[-1][0] == PAUSED and member.state == state:
            return  # resumed, but not answering yet
        since = asked if what == PAUSED and member.state == SILENT else now  # a probe from before the pause already timed out
        member.state = state
        member.away.append((what, since, since))
        if state == DOWN:
            self._stopped(member)
        elif what == PAUSED:
            self.observer.insert(NodePaused(address, now), self.struck_at)
        self.changed.unpark_all()

    def _stopped(self, member: WatchedBroker) -> None:
        """Add to the history that the member has stopped, and by which kind of fault.

        A stop that the --kill command has not clearly caused is recorded as "kill". That kind destroys no copy, so it excuses no loss.
        """
        harmless = self.struck_at is None or self.pausing or self.may_be_changing_its_role(member)
        self.observer.insert(NodeStopped(member.address, "kill" if harmless else self.plan.fault, self.observer.now), self.struck_at)
