"""The controller's decisions and state, without Raft or a network."""

from __future__ import annotations

from trmq.controller.decide import Decision, Rules
from trmq.controller.liveness import Liveness
from trmq.controller.state import BrokerGroup, Event, State
from trmq.wire.bodies.controller import SyncStateSet
from trmq.wire.headers import controller as headers
from trmq.wire.headers.route import BrokerHeartbeat

TIMEOUT_S = 2


class Desk:
    """The group `g` with the live brokers 1, 2 and 3. Broker 1 is master in epoch 1, and the set is {1, 2} in epoch 2."""

    def __init__(self, *, unclean: bool = False) -> None:
        self.rules, self.now = Rules(State(), Liveness(), unclean), 0.0
        for id in (1, 2, 3):
            assert self.apply_id(id, f"b{id}:1;0") == 0
            self.beat(id)
        assert self.elect(1) == self.alter([1, 2], set_epoch=1) == 0

    @property
    def group(self) -> BrokerGroup:
        return self.rules.state.groups["g"]

    def commit(self, decision: Decision) -> int:
        if decision.event is not None:
            assert decision.code == 0
            self.rules.state.apply(decision.event.encode())
            self.rules.liveness.keep("g", decision.event.group)
        return decision.code

    def beat(
        self, id: int, epoch: int = 0, offset: int = 0, priority: int | None = None, address: str = "", trmq: bool = False, **fields
    ) -> None:
        beat = BrokerHeartbeat("c", address or f"b{id}:1", "g", id, epoch, offset, 0, TIMEOUT_S * 1000, priority, trmq or None, **fields)
        self.rules.liveness.heartbeat(self.group, beat, id, self.now)

    def kill(self, *ids: int) -> None:
        for id in ids:
            self.rules.liveness.closed("g", id)

    def repair(self) -> int | None:
        """Hold the election that is due, and return the master."""
        if (group := self.rules.elector(self.group, self.now).repaired()) is not None:
            self.commit(Decision(event=Event("g", group)))
        return self.group.master

    def apply_id(self, id: int, check_code: str, name: str = "g", cluster: str = "c") -> int:
        return self.commit(self.rules.apply_id(headers.ApplyBrokerId(cluster, name, id, check_code), self.now))

    def register(self, id: int, address: str) -> int:
        return self.commit(self.rules.register(headers.RegisterToController("c", "g", id, address), self.now))

    def elect(self, id: int, *, designate: bool = False) -> int:
        return self.commit(self.rules.elect(headers.ElectMaster("c", "g", id, designate), self.now))

    def alter(self, ids: list[int], master: int = 1, epoch: int = 1, set_epoch: int = 2) -> int:
        return self.commit(self.rules.alter(headers.AlterSyncStateSet("g", master, epoch), SyncStateSet(ids, set_epoch), self.now))

    def clean(self, ids: str | None, *, living: bool = False) -> int:
        return self.commit(self.rules.clean(headers.CleanBrokerData("g", "c", ids, living), self.now))
