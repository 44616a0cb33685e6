"""The load of a busy scenario, and the verbs that only such a scenario has (`scenario.BUSY_VERBS`)."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Any

import trio

from trmq.client.values.delivery import Delivery
from trmq.errors import TrmqError
from trmq.sim.disk import Call
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster
from trmq_lab.members import GroupMember, join, make_topic
from trmq_lab.scenario import CONSUMERS, Scenario
from trmq_lab.taps.disks import FOLDER
from trmq_specs.history import FaultBegan, ServerExited, TopicDeleted, TopicDrained

GROUP = "g"
DELAY_LEVELS = (1, 2, 3, 4)
"""1, 5, 10 and 30 s."""
TOO_LONG = "x" * 2001
QUIET_S = 200.0
"""A message that fails twice comes again 10 s and 30 s later; a member whose machine fell silent is missed after 120 s."""
HOUR_MS = 3_600_000
KEY_NOT_FOUND = "a query by key and time does not find a message that was sent to the healthy cluster"
BEHIND = "a slave lacks a part of its master's log after minutes without faults"


def cluster_options(scenario: Scenario) -> dict[str, Any]:
    return {
        "delete_when": ";".join(f"{hour:02d}" for hour in range(24)),
        "max_index_num": 30,
        "max_hash_slot_num": 10,  # key index files roll over often
        "mounts": {FOLDER} if "own-mount" in scenario.setup else set(),
        "begins": 1 << 30 if "old-log" in scenario.setup else 0,
    }


def succeeds(message: Delivery) -> bool:
    return message.body != b"bad" or message.reconsume_times > 0


class Busy:
    """A producer sends plain, delayed and failing messages. Consumers handle them, commit offsets and send failed messages back."""

    def __init__(self, lab: Cluster, scenario: Scenario, sometimes: Counter[str]) -> None:
        self.lab = lab
        self.scenario = scenario
        self.sometimes = sometimes
        self._members: list[GroupMember] = []
        self._joined = 0
        self._is_producing = False

    def hosts(self, word: str) -> list[str]:
        """What an argument of a step stands for now."""
        master = self.lab.masters["a"]
        slaves = [node for node in self.scenario.nodes if node != master]
        return {"master": [master], "slave": slaves, CONSUMERS: [member.name for member in self._members]}.get(word, [word])

    async def begin(self) -> None:
        self.sometimes["a slave copied a log that begins far above 0"] += bool(self.lab.begins and self.hosts("slave"))
        await self.create()
        self.lab.nursery.start_soon(self._produce)

    async def _produce(self) -> None:
        rng = self.lab.world.rng("load")
        while True:
            await trio.sleep(rng.choice((0.002, 0.02, 0.1, 0.4)) if self._is_producing else 0.5)
            if self._is_producing and "too-long" in self.scenario.setup and rng.random() < 0.1:
                await self.lab.send(TOO_LONG, timeout=4)
                self.sometimes["a message was too long"] += 1
                await trio.sleep(rng.choice((0.1, 2.0)))
            if self._is_producing:
                kind = rng.random()
                options: dict[str, Any] = {"delay_level": rng.choice(DELAY_LEVELS)} if kind < 0.25 else {}
                await self.lab.send("bad" if kind > 0.8 else "good", timeout=4, **options)

    # --- the applications

    def load_on(self) -> None:
        self._is_producing = True

    def load_off(self) -> None:
        self._is_producing = False

    async def join(self, seconds: str) -> None:
        if len(self._members) < 2:
            self._joined += 1
            with trio.move_on_after(40):  # no broker may answer
                self._members.append(await join(self.lab, f"c{self._joined}", GROUP, good=succeeds, takes_s=float(seconds)))

    async def leave(self) -> None:
        while self._members:
            await self._members.pop().leave()

    def power_consumers(self) -> None:
        self.sometimes["the power of the consumers failed"] += bool(self._members)
        while self._members:
            self._members.pop().power()

    # --- the topic

    async def create(self) -> None:
        with trio.fail_after(60):
            while True:
                with suppress(TrmqError):  # the client may not know the new master yet
                    return await make_topic(self.lab, 2 if "two-queues" in self.scenario.setup else 1)
                await trio.sleep(1)

    async def delete(self) -> None:
        began = trio.current_time()
        is_unheard = not self.lab.down.isdisjoint(self.hosts("slave"))
        await (await self.lab.clients.client("producer")).admin.delete_topic(TOPIC)
        self.lab.note(TopicDeleted(TOPIC, "a", began, trio.current_time(), is_unheard))
        self.sometimes["a topic was deleted while the slave was down" if is_unheard else "a topic was deleted"] += 1
        self.sometimes["a topic was deleted while consumers read it"] += bool(self._members)

    # --- disks

    async def await_table(self, count: str) -> None:
        written = trio.Event()
        left = int(count)

        def look(call: Call) -> None:
            nonlocal left
            left -= call.op == "sync_directory" and call.path == "config"
            if left <= 0:
                written.set()

        disks = [self.lab.disk_of(node) for node in self.scenario.nodes]
        for disk in disks:
            disk.on_call = look
        with trio.move_on_after(20):
            await written.wait()
            self.sometimes["a step came just after a table was written"] += 1
        for disk in disks:
            disk.on_call = None

    def short(self, node: str, resource: str, count: str) -> None:
        disk = self.lab.disk_of(node)
        self.lab.note(FaultBegan(node, "disk-full" if resource in ("space", "inodes") else resource, trio.current_time()))
        if resource == "space":
            self.lab.disk_full(node, int(count))
        elif resource == "inodes":
            disk.inodes = len(disk.paths()) + int(count)
        elif resource == "descriptors":
            disk.handles = disk.handles_open + int(count)
        else:
            for path in disk.paths():
                disk.evict(path)
        self.sometimes[f"a disk was short of {resource}"] += 1

    # --- the end

    async def end(self) -> None:
        """Give the consumers time for the last retry, and check what no clause judges. The cluster is healed."""
        lab = self.lab
        self.load_off()
        await self.join("0")
        await trio.sleep(QUIET_S)
        lab.note(TopicDrained(GROUP, TOPIC, trio.current_time()))
        assert not self.sometimes["start refused"], "a broker refused to start"
        assert not any(isinstance(event, ServerExited) for event in lab.events), "a server ended by itself"
        assert all(lab.logs[node].end >= lab.logs[lab.masters["a"]].end for node in self.hosts("slave")), BEHIND
        if any(step.verb == "delete" for step in self.scenario.steps):  # a new topic can be lost with its master
            await lab.create_topic(lab.queues)
        now_ms = lab.world.hosts[lab.masters["a"]].wall_ms()
        id = await lab.send("last", keys="last")
        admin = (await lab.clients.client("producer")).admin
        found = await admin.messages_by_key(TOPIC, "last", begin_ms=now_ms - HOUR_MS, end_ms=now_ms + HOUR_MS)
        assert [message.message_id for message in found] == [id], KEY_NOT_FOUND
        await lab.finish()
