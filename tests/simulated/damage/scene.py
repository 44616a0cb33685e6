"""Plays one case of the matrix. A group of each mode is filled once, and each case starts from copies of its disks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cache
from random import Random
from typing import NamedTuple, TypeVar

import pytest
import trio

from simulated.broker import secured
from simulated.damage.application import ORDERS, USERS, Application
from simulated.damage.rows import CHANGES, Case
from trmq.broker.membership.mending import mender
from trmq.broker.tables import offset_changes, topics
from trmq.sim.determinism import run_seeded
from trmq.sim.disk import SimDisk
from trmq_lab.group_clients.clients import Clients
from trmq_lab.testbed.cluster import Testbed, running
from trmq_lab.testbed.damage import at_a_moment, harm_file
from trmq_lab.testbed.harms import can_harm, files_of
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.plan import plan_of
from trmq_lab.testbed.scripted import ScriptedFaults
from trmq_specs import DAMAGE
from trmq_specs.clause import Verdict
from trmq_specs.damage import ApplicationLooked, ContentSent
from trmq_specs.elections import HEALS_S
from trmq_specs.history import History

T = TypeVar("T")
KEYS = secured.SECURED | {"mapped_file_size_consume_queue": 2000, "max_index_num": 100, "scrub_pause_ms": 1000}
END_S = 1000.0


class Filled(NamedTuple):
    """A group that was killed at the time `at`, long after its last change."""

    at: float
    disks: dict[str, SimDisk]
    messages: dict[str, list[str]]
    meant: ApplicationLooked
    sent: tuple[ContentSent, ...]


def run(main: Callable[[], Awaitable[T]], seed: object) -> T:
    """Even small tables get their files of changes, and the scrubber begins early."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mender, "FIRST_PASS_S", 1.5)
        patch.setattr(topics, "SMALL_TABLE", 0)
        patch.setattr(offset_changes, "SMALL_TABLE", 0)
        return run_seeded(main, seed, END_S)


@cache
def filled(mode: str) -> Filled:
    async def main() -> Filled:
        async with running(plan_of(mode, 0), **KEYS) as bed:
            assert await bed.whole(HEALS_S)
            application = Application(bed.first)
            await application.set_up()
            for node in bed.brokers:
                bed.disk_of(node).capacity = 1 << 30  # only a disk with a size gets `trmq/reserve`
            await trio.sleep(11)
            meant = await application.meant()
            seen = await application.look(bed.masters()[0])
            assert [dict(meant.entries)[f"the answer to {user}"] for user in USERS] == ["0", str(secured.DENIED)]
            assert (seen.messages, seen.offsets) == (meant.messages, meant.offsets)
        disks = {node: bed.disk_of(node) for node in bed.nodes}
        return Filled(trio.current_time(), disks, application.messages, meant, tuple(bed.history().all(ContentSent)))

    return run(main, 0)


class Scene:
    """A whole group with the content of `filled`."""

    def __init__(self, bed: Testbed, start: Filled) -> None:
        self.bed = bed
        self.servers = bed.first
        self.application = Application(bed.first, start.messages)
        clients = Clients(bed.first)
        clients.sign_with(secured.ROOT)
        self.faults = ScriptedFaults(bed, clients)
        self._meant = start.meant
        self.servers.events += start.sent

    def node_in(self, role: str) -> str:
        master = self.servers.masters()[0]
        return master if role == "master" else next(node for node in self.servers.brokers if node != master)

    async def whole(self) -> None:
        assert await self.bed.whole(HEALS_S), f"the group is not whole: {self.bed.failures[:1]}"

    async def order(self) -> None:
        """Send a message, and wait until all brokers show it."""
        await self.application.order()
        stores = [broker.store for broker in self.servers.serving.values()]
        end = max(store.max_phy for store in stores)
        assert await until(lambda: all(store.confirm >= end for store in stores), HEALS_S)

    async def write_changes(self, node: str) -> None:
        """After a start, a broker writes its files of changes only when it has written the whole tables."""
        for count in range(1, 8):
            await self.application.create_topic("late", count)
            await self.application.commit(self.application.committed + 1)
            if await until(lambda: all(map(self.bed.disk_of(node).exists, CHANGES)), 3):
                break
        self._meant = await self.application.meant()

    async def look(self, node: str) -> None:
        messages = tuple((name, tuple(ids)) for name, ids in self.application.messages.items())
        self.servers.events.append(ApplicationLooked("", messages, self._meant.offsets, self._meant.entries))
        self.servers.events.append(await self.application.look(node))

    async def make_master(self, node: str) -> None:
        servers = self.servers
        if servers.masters() == [node]:
            return
        if servers.plan.manual:
            await self.bed.serving[servers.master].change_role("SLAVE", 2)
            await self.bed.serving[node].change_role("SYNC_MASTER")
            servers.master = node
        else:
            with trio.move_on_after(HEALS_S):
                while servers.masters() != [node]:
                    await self.faults.transfer(node)
                    await until(lambda: servers.masters() == [node], 1)
        await self.whole()
        assert servers.masters() == [node], f"{node} does not become the master"


@asynccontextmanager
async def scene(start: Filled, mode: str, seed: int) -> AsyncIterator[Scene]:
    await trio.sleep_until(start.at)
    async with running(plan_of(mode, seed), **KEYS) as bed:
        for node, disk in start.disks.items():
            bed.disk_of(node)._platter = disk.clone()._platter
        made = Scene(bed, start)
        await made.whole()
        yield made


def play(case: Case, seed: int, *, reads_first: bool | None = None) -> History:
    """With `reads_first` a consumer meets the damage, and else the scrubber. By default the seed decides."""
    start = filled(case.mode)
    rng = Random(f"{case}/{seed}")
    reads_first = rng.random() < 0.5 if reads_first is None else reads_first

    async def main() -> History:
        async with scene(start, case.mode, seed) as made:
            servers = made.servers
            node = made.node_in(case.role)
            if any(row.pattern in CHANGES for row in case.rows):
                await made.write_changes(node)
            await made.order()

            def harm() -> bool:
                disk = made.bed.disk_of(node)
                for row in case.rows:
                    paths = [path for path in row.files(files_of(disk)) if can_harm(disk, path, case.harm)]
                    assert paths, f"{node} has no file for the row {row.name}"
                    for path in paths:
                        harm_file(servers, node, path, case.harm, rng)
                return True

            assert await at_a_moment(servers, node, case.when, harm), f"{node} does not stop"
            if reads_first:
                await made.look(node)
            if not await servers.mended():
                return servers.history()
            if case.when == "running":  # only a start reads some files
                await at_a_moment(servers, node, "killed", lambda: True)
                await made.whole()
            await made.make_master(node)
            await made.order()
            for one in servers.brokers:
                await made.look(one)
            assert not made.bed.failures, made.bed.failures
            findings = [finding for broker in servers.serving.values() for finding in broker.damage.findings.values()]
            assert not findings, findings
            return servers.history()

    return run(main, seed)


def check(case: Case, seed: int) -> None:
    verdict = Verdict().judge(play(case, seed), DAMAGE)
    assert not verdict.violations, [(id, witness) for id, witness, _ in verdict.violations]
    assert set(verdict.witnesses) == set(DAMAGE)
    assert verdict.witnesses["P-DMG-1"] > ORDERS
