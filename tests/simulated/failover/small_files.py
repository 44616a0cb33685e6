"""Test rig: a broker group with content in each table, and ways to damage a small file."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from typing import Any

import trio

from simulated.broker import secured
from simulated.broker.harness import Client
from simulated.failover.group import OK, Group, group, until
from simulated.failover.table_changes import change_everything, commit, done, tables
from trmq.broker.services.access.users import User
from trmq.sim.disk import SimDisk
from trmq.wire.codes import RequestCode as Code
from trmq.wire.headers.admin import CreateTopic
from trmq.wire.retention import PurgeTopic

USERS = "trmq/users.json"
DELETED = "trmq/deleted-topics.json"
OFFSETS = "config/consumerOffset.json"


def flip(disk: SimDisk, path: str) -> None:
    """Change the last digit, so that the text stays valid."""
    digits = [found.start() for found in re.finditer(rb"\d", disk.peek(path))]
    disk.flip(path, digits[-1] if digits else 0)


def zero(disk: SimDisk, path: str) -> None:
    disk.rot(path, 0, bytes(len(disk.peek(path))))


def truncate(disk: SimDisk, path: str) -> None:
    write(disk, path, disk.peek(path)[: len(disk.peek(path).rstrip()) // 2])


def empty(disk: SimDisk, path: str) -> None:
    write(disk, path, b"")


def write(disk: SimDisk, path: str, content: bytes) -> None:
    with closing(disk.open(path)) as file:
        file.truncate(0)
        file.write_at(0, content)


Harm = Callable[[SimDisk, str], None]
HARMS: dict[str, Harm] = {"flip": flip, "zero": zero, "truncate": truncate, "empty": empty, "remove": SimDisk.remove}


class Scene(Group):
    """A group of three in any mode. In a manual one, broker "0" is the master."""

    def keys(self, name: str) -> dict[str, Any]:
        if self.mode != "manual":
            return super().keys(name)
        master_role = "SYNC_MASTER" if len(self.names) > 1 else "ASYNC_MASTER"
        return {"broker_role": "SLAVE" if int(name) else master_role, "broker_id": int(name)}

    async def client(self, name: str) -> Client:
        return await secured.signing(self.lab, secured.ROOT, name)

    def disk(self, name: str) -> SimDisk:
        return self.lab.nodes.disk_of(f"broker-{name}")

    async def leader(self) -> str:
        """Wait until a master has all other running brokers as its slaves."""

        def masters() -> list[str]:
            running = self.lab.brokers
            serving = [name for name, broker in running.items() if broker.rounds.serving and not broker.is_slave]
            return [name for name in serving if running[name].round.replication.replicas.connected == len(running) - 1]

        await until(lambda: bool(masters()), 90)
        return masters()[0]

    async def halt(self, name: str, how: str = "kill") -> None:
        if how == "stop":
            self[name].stop()
            await trio.sleep(5)
        self.crash(name)

    async def fill(self) -> None:
        """Give each table some content. Of the messages in T, a purge hides the first."""
        master = await self.leader()
        client = await self.client(master)
        assert await self.send(master, b"purged") == [OK]
        await done(client, Code.TRMQ_PURGE_TOPIC, PurgeTopic("T"))
        assert await self.send(master, b"1", b"2", b"3") == [OK] * 3
        await done(client, Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, b'{"groupName":"g"}')
        await change_everything(client)
        await done(client, Code.UPDATE_BROKER_CONFIG, None, b"fileReservedTime=720")
        self[master].users.save(User("shop"), b"password")
        await trio.sleep(12)
        assert await commit(client, 3) == OK
        await done(client, Code.UPDATE_AND_CREATE_TOPIC, CreateTopic("V", "TBW102", 1, 1, 6, "SINGLE_TAG", False))
        await trio.sleep(12)

    def content(self, name: str) -> list[str]:
        broker = self[name]
        queue = broker.store.queue("T", 0)
        found = [*tables(self, name), broker.users.table, broker.config.file_reserved_time, queue.min_offset, queue.max_offset]
        if self.mode == "manual":  # a slave without a master drops the pending resets, and keeps their offsets
            found = [one for one in found if one is not broker.offsets.resets]
        return [repr(sorted(one.items()) if isinstance(one, dict) else one) for one in found]

    async def is_whole(self, expected: list[str]) -> None:
        """Wait until all members have these tables, the same epochs and no finding."""
        await self.leader()
        brokers = self.lab.brokers
        with trio.move_on_after(30):
            while any(broker.damage.findings or self.content(name) != expected for name, broker in brokers.items()):
                await trio.sleep(0.5)
        for name, broker in brokers.items():
            assert not broker.damage.findings
            assert self.content(name) == expected


@asynccontextmanager
async def scene(mode: str, size: int = 3, **config: Any) -> AsyncIterator[Scene]:
    async with group(mode, size, start=False, **secured.SECURED, **config) as empty_group:
        made = Scene(empty_group.lab, mode, size, empty_group.config)
        made.controller = empty_group.controller
        for name in made.names:
            await made.start(name)
        await made.fill()
        yield made
