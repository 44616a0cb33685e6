"""`client.admin.elections`: requests about broker groups that elect their master."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from trmq.errors import ConfigError, ConnectionLost
from trmq.nursery import first_cause
from trmq.route.controller_client import ControllerClient
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.controller import EpochEntryCache
from trmq.wire.codes import RequestCode
from trmq.wire.headers.controller import ChangeControllers

from .instance import Instance
from .role_change import CHANGE_S, until_role


class Elections:
    """`config_of` reads the configuration of the broker at an address."""

    def __init__(self, instance: Instance, config_of: Callable[[str], Awaitable[dict[str, str]]]) -> None:
        self._instance, self._config_of = instance, config_of

    async def epochs(self, address: str) -> EpochEntryCache:
        """The epochs of a broker's log."""
        return decode_body((await self._instance.ask(address, RequestCode.GET_BROKER_EPOCH_CACHE)).body, EpochEntryCache)

    async def transfer(self, master: str, slave: str) -> None:
        """Let a trmq master hand its role and its consumer offsets to a slave. Returns when that slave serves as the master."""
        broker_id = (await self._slave(slave))["brokerId"]
        with suppress(ConnectionLost):  # the master closes its connections when it becomes a slave
            await self._instance.ask(master, RequestCode.TRMQ_TRANSFER_MASTER, {"brokerId": broker_id}, timeout=CHANGE_S)
        await until_role(self._instance, slave, "SYNC_MASTER", 0)

    async def elect(self, slave: str) -> None:
        """Ask the controller of this slave to elect it. Returns when it serves as the master. The former master need not answer."""
        config = await self._slave(slave)
        if config.get("enableControllerMode") != "true":
            raise ConfigError(f"the broker at {slave} has no controller: in a voting group, the master can hand over (trmq ha transfer)")
        group, broker_id = (config["brokerClusterName"], config["brokerName"]), int(config["brokerId"])
        await self._at_controller(config["controllerAddr"].split(";"), lambda controller: controller.designate(*group, broker_id))
        await until_role(self._instance, slave, "SYNC_MASTER", 0)

    async def change_controllers(self, peers: str) -> None:
        """Give trmq's controller this list of nodes, which has one node more or less. After a timeout, call it again."""
        if not (addresses := re.findall(r"(?:^|;)[^;-]+-([^;\s]+)", peers)):
            raise ConfigError(f"{peers!r} is not a list of nodes: write it as n0-host:port;n1-host:port")
        fields = ChangeControllers(peers)
        await self._at_controller(addresses, lambda controller: controller.ask(RequestCode.TRMQ_CHANGE_CONTROLLERS, fields))

    async def _at_controller(self, addresses: list[str], work: Callable[[ControllerClient], Awaitable[object]]) -> None:
        try:
            async with trio.open_nursery() as nursery:
                await work(ControllerClient(self._instance.host, nursery, addresses, lambda: None))
                nursery.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            raise first_cause(group) from None

    async def _slave(self, address: str) -> dict[str, str]:
        config = await self._config_of(address)
        if "true" not in (config.get("enableControllerMode"), config.get("enableDLegerCommitLog")):
            raise ConfigError(f"no election chooses the master of the broker at {address}: an operator promotes it (trmq ha promote)")
        if config.get("brokerId") == "0":
            raise ConfigError(f"the broker at {address} is the master of its group already")
        return config
