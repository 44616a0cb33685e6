"""Test rig: a master and its slaves as brokers in a simulated world."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import trio

from simulated.broker.harness import Client, numbers
from simulated.client.lab import ClusterRig, running
from trmq.broker.membership.roles import manual_roles
from trmq.broker.service import Broker
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response

OK, NO_SLAVE, LATE = ResponseCode.SUCCESS, ResponseCode.SLAVE_NOT_AVAILABLE, ResponseCode.FLUSH_SLAVE_TIMEOUT


class Pair:
    """A cluster with broker "a": its master on host "broker-a", slaves on "broker-a1", "broker-a2"."""

    def __init__(self, lab: ClusterRig) -> None:
        self.lab = lab

    async def master(self, **config: Any) -> Broker:
        return await self.lab.start_broker("a", **({"broker_role": "SYNC_MASTER"} | config))

    async def unwary_master(self, host: str = "a", **config: Any) -> Broker:
        """Start a master that serves though its store is empty: like Apache's, or like one that hears of the group's log too late."""
        with patch.object(manual_roles, "begins_empty", return_value=False):
            return await self.lab.start_broker(host, **({"broker_name": "a", "broker_role": "SYNC_MASTER"} | config))

    async def slave(self, number: int = 1, **config: Any) -> Broker:
        return await self.lab.start_broker(f"a{number}", **({"broker_name": "a", "broker_role": "SLAVE", "broker_id": number} | config))

    async def client(self, host: str = "a", name: str = "client") -> Client:
        told: list[Command] = []

        def on_request(conn: object, command: Command) -> None:
            told.append(command)

        remoting = RemotingClient(self.lab.world.host(name), self.lab.nursery, on_request=on_request)
        broker = self.lab.brokers[host]
        return Client(await remoting.connection((self.lab.world.host(f"broker-{host}").ip, broker.address[1])), told, name)


@asynccontextmanager
async def pair(*, slaves: int = 1, slave: dict[str, Any] | None = None, **config: Any) -> AsyncIterator[Pair]:
    async with running("other") as lab:
        made = Pair(lab)
        await made.master(**config)
        for number in range(1, slaves + 1):
            await made.slave(number, **(slave or {}))
        yield made


def put(client: Client, body: bytes = b"x", **properties: str) -> Any:
    return client.send("T", body, properties)


def members(two: Pair) -> tuple[Broker, Broker]:
    return two.lab.brokers["a"], two.lab.brokers["a1"]


async def switch(old: Broker, new: Broker, role: str = "SYNC_MASTER") -> None:
    await old.change_role("SLAVE", new.config.broker_id + 10)
    await new.change_role(role)


def without_copies(broker: Broker) -> None:
    """Make the broker act like Apache's and those of earlier releases, which send no copy of a damaged record."""
    broker.round.handlers = {code: handler for code, handler in broker.round.handlers.items() if code != RequestCode.TRMQ_READ_LOG}


def as_apaches(master: Broker) -> None:
    """Make the master act like Apache's: it has no JOIN, and its tables do not identify their log."""
    master.round.handlers = {code: handler for code, handler in master.round.handlers.items() if code != RequestCode.TRMQ_JOIN} | {
        RequestCode.GET_ALL_DELAY_OFFSET: lambda _, __, command: encode_response(command, OK, body=master.opened.delay.text()),
        RequestCode.GET_ALL_CONSUMER_OFFSET: lambda _, __, command: encode_response(command, OK, body=b"".join(master.offsets.pieces())),
    }


@asynccontextmanager
async def promoted(common: int, lost: int, stored: int, **config: Any) -> AsyncIterator[tuple[Pair, Client]]:
    """Promote a slave that shares `common` messages with its master, which had `lost` more. Then store `stored` new ones."""
    async with pair() as two:
        client = await two.client()
        for number in range(common):
            assert (await put(client, b"both%d" % number)).code == OK
        two.lab.world.host("broker-a1").crash("kill")
        await trio.sleep(1)
        for number in range(lost):
            await put(client, b"lost%d" % number)
        assert numbers(await client.pull(offset=common + lost))[1] == common + lost
        two.lab.crash("a")
        await two.slave(1, **({"broker_role": "SYNC_MASTER", "broker_id": 0} | config))
        client = await two.client("a1")
        for number in range(stored):
            await put(client, b"new%d" % number)
        yield two, client
