"""A broker's process: its rounds, in the order of `Rounds` and `ElectedRoles`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from trmq.broker.features.dedup.duplicates import window_tasks
from trmq_lab.election_sim.controller import ControllerNode
from trmq_lab.election_sim.master import MasterRound
from trmq_lab.election_sim.node import Node, Observer
from trmq_lab.election_sim.retries import open_window
from trmq_lab.election_sim.slave import SlaveRound
from trmq_lab.election_sim.talking import Talking
from trmq_lab.election_sim.voting import Voting
from trmq_lab.election_sim.world import Task, World, sleep
from trmq_specs.elections import TailTruncated


class Broker(Node):
    """`on_master` is called when it opens its ports as the master."""

    elector: Voting | Talking

    def __init__(
        self, world: World, group: Observer, number: int, controller: ControllerNode | None, on_master: Callable[[Broker], None]
    ) -> None:
        super().__init__(world, group, number)
        self._controller = controller
        self._on_master = on_master

    def start(self) -> None:
        self.up = True
        self.open_store()
        self.window = open_window(self)
        self.elector = Voting(self) if self._controller is None else Talking(self, self._controller)
        Task(self.world, self, self._serve_all())

    async def _serve_all(self) -> None:
        failover = self.failover
        log = self.log
        first = True
        failover.own_id = await self.elector.own_id()
        while True:
            role = self.role = await self._take_role()
            tasks = await window_tasks(self.window.duplicates if self.window else None, master=isinstance(role, MasterRound))
            running = [Task(self.world, self, cast(Any, task())) for task in tasks]
            role.begin()
            if first:
                first = False
                self.elector.start()
            if isinstance(role, MasterRound):
                self._on_master(self)
            self.group.show(self)
            await self.leaving.wait()
            self.role = None
            role.end()
            for task in running:
                task.cancel()
            await log.flush()
            log.end_at(log.max_phy)

    async def _take_role(self) -> MasterRound | SlaveRound:
        failover = self.failover
        assignment = self.failover.assignment
        at = self.truncate_at
        self.truncate_at = None
        self.leaving.clear()
        if assignment.rule is not None:
            self.note_step("win", assignment.epoch)
            assignment.rule.start = await failover.open_epoch(assignment.epoch)
            failover.begin_serving(assignment)
            return MasterRound(self, assignment.rule)
        failover.begin_serving(assignment)
        if at is not None:
            self.group.moment("a truncation", self)
            await sleep(self.world.fsync_s())
            self.world.sometimes["records were truncated"] += self.log.max_phy > at
            self.world.note(TailTruncated(self.name, at, self.log.data))
            self.log.end_at(at)
            self.note_step("join", self.truncates_for)
            await sleep(self.world.fsync_s())
        await failover.trim()
        return SlaveRound(self)
