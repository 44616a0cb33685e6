"""Strikes the faults of the table: as told, or at random. Unless the plan is reckless, the cluster must survive them."""

from __future__ import annotations

from collections.abc import Collection

import trio

from trmq_lab.coverage_goals import SHELL_MOMENTS
from trmq_lab.testbed.plan import LASTS_S
from trmq_lab.testbed.scripted import ScriptedFaults, Strike
from trmq_lab.testbed.table import FAULTS, TAKE_DATA


class Faults(ScriptedFaults):
    """Only one task strikes at a time, because some faults must not meet another."""

    def targets(self, kind: str) -> list[str]:
        """The nodes that this fault can strike now."""
        return list(FAULTS[kind].targets(self.bed)) if FAULTS[kind].possible(self.bed.plan) else []

    async def strike(self, kind: str, node: str, seconds: float) -> bool:
        """Returns whether the fault struck. It does not if it would leave the fault model, or if the node cannot have it."""
        return await self._apply(kind, Strike(self, kind, node, seconds, aimed=True))

    async def run(self) -> None:
        """Strike the plan's faults in quick succession. Many wait for a step of a failover."""
        plan = self.bed.plan
        rng = self.rng
        for _ in range(plan.faults):
            node = await self._moment()
            kind = rng.choice(plan.kinds)
            strike = Strike(self, kind, node if node and rng.random() < 0.6 else self._target(), rng.choice(LASTS_S), aimed=False)
            would_lose_records = kind == "blackout" and not FAULTS[kind].possible(plan)
            await self._apply("power" if would_lose_records else kind, strike)
        await trio.sleep(rng.choice((0.0, 0.5, 2.5)))

    async def _apply(self, kind: str, strike: Strike) -> bool:
        if not FAULTS[kind].possible(self.bed.plan) or strike.node not in self.bed.nodes:
            return False
        if kind in TAKE_DATA:
            await self.mend()
        outcome = FAULTS[kind].apply(strike)
        has_struck = outcome if isinstance(outcome, bool) else await outcome
        if has_struck:
            self.struck[kind] += 1
        return has_struck

    async def _moment(self) -> str | None:
        """Wait for a random time, or for a step of a failover. Returns the node of that step."""
        wanted = self.rng.sample(SHELL_MOMENTS, self.rng.choice((0, 2, 3)))
        return await self.wait_for(wanted, 2.5 if wanted else self.rng.choice((0.0, 0.02, 0.3, 1.5)))

    async def wait_for(self, moments: Collection[str], seconds: float) -> str | None:
        """Return within a few messages or writes after one of these steps of a failover, with its node. None if the time is over first."""
        bed = self.bed
        rng = self.rng
        wanted = set(moments)
        found = list[str]()

        def seen(moment: str, node: str) -> None:
            if moment in wanted and not found:
                found.append(node)
                bed.sometimes[f"a fault during {moment}"] += 1
                waiting.cancel()

        for servers in bed.groups.values():
            servers.on_moment = seen
        with trio.move_on_after(seconds) as waiting:
            await trio.sleep_forever()
        wanted.clear()
        self.clients.send_soon()
        await trio.sleep(rng.random() * rng.choice((0, 1, 3, 8)) * rng.choice((bed.plan.network_s, bed.plan.disk_s)))
        return found[0] if found else None

    def _target(self) -> str:
        bed = self.bed
        dice = self.rng.random()
        masters = [node for servers in bed.groups.values() for node in servers.masters()[:1]]
        return self.rng.choice((dice < 0.5 and masters) or (bed.brokers if dice < 0.75 else bed.nodes))
