"""`BrokerPorts`: the proxy's two listeners for each broker, its main port and its VIP port. They follow the changes of the directory."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial

import attrs
import trio

from trmq.errors import ConfigError
from trmq.host import Address, Host
from trmq.route.views import MASTER_ID
from trmq.runtime.signals import paced

from .destination import Destination
from .directory import Directory, Patience
from .ports import MEMBER_STEPS, VIP_STEP, port_step

log = logging.getLogger("trmq.relay")

Serve = Callable[[Destination, int, trio.abc.Stream], Awaitable[None]]
"""Serves one connection. The number is how far below the broker's main port it leads."""


@attrs.define
class _Port:
    """The main port and the VIP port of one broker.

    Cancelling `accepting` closes only the listeners. Cancelling `scope` also ends their links. `closed` is set when all have ended.
    """

    destination: Destination
    scope: trio.CancelScope
    closed: trio.Event
    accepting: trio.CancelScope = attrs.Factory(trio.CancelScope)


class BrokerPorts:
    """Opens, redirects and closes the proxy's ports for brokers. The listeners and their connections run in `nursery`.

    `base` is the address of the proxy's name server port. A *step* here is the distance of a broker's main port from that port.
    """

    def __init__(self, host: Host, base: Address, serve: Serve, nursery: trio.Nursery) -> None:
        self._host = host
        self._base = base
        self._serve = serve
        self._nursery = nursery
        self._ports: dict[int, _Port] = {}
        """By step."""
        self._steps: dict[str, dict[int, int]] = {}
        self._failed: set[int] = set()
        """The steps whose ports could not be opened. Each failure is logged once."""
        self._down: set[str] = set()
        """The groups whose ports are closed, because no name server lists them, and their last broker cannot be reached."""
        self._following = trio.Lock()
        self._draining = False

    def knows(self, name: str) -> bool:
        """Whether the ports of this group are open, or have failed to open."""
        return name in self._steps

    def steps(self, name: str) -> Mapping[int, int]:
        """For each broker id of a group that has open ports: their distance from the name server port."""
        return self._steps.get(name, {})

    @property
    def are_useless(self) -> bool:
        """Whether there are groups, and other programs have the ports of all their masters."""
        return bool(self._steps) and not any(MASTER_ID in steps for steps in self._steps.values())

    async def drain(self, end_links: Callable[[], None]) -> None:
        """Close the listeners for good, and call `end_links`. Returns when all links have ended."""
        async with self._following:
            self._draining = True
            for port in self._ports.values():
                port.accepting.cancel()
                port.destination.end_copying()
        end_links()
        for port in self._ports.values():
            await port.closed.wait()

    async def follow(self, directory: Directory, numbers: Mapping[str, int]) -> None:
        """Open, redirect and close ports, so that they match the directory. `numbers` has the number of each broker group; see `ports`."""
        async with self._following:
            if self._draining:
                return
            for step, port in list(self._ports.items()):
                number = numbers.get(port.destination.group)
                if number is None or step != port_step(number, port.destination.broker_id):  # the group is gone, or has another number
                    self._steps.pop(port.destination.group, None)
                    del self._ports[step]
                    port.scope.cancel()
                    await port.closed.wait()
                elif directory.is_of_another_group(port.destination.group, port.destination.address):
                    port.destination.lead_to("", Patience.NONE)
            self._steps = {name: steps for name, steps in self._steps.items() if name in numbers}
            async for name, number in paced(numbers.items()):
                if name in directory.groups:
                    await self._follow_group(directory, name, number)

    async def _follow_group(self, directory: Directory, name: str, number: int) -> None:
        """Open the missing ports of one group, and lead each port to its present broker. Close them all if the group is down."""
        group = directory.groups[name]
        now = trio.current_time()
        ports = {step: self._ports[step] for step in (port_step(number, id) for id in range(len(MEMBER_STEPS))) if step in self._ports}
        of_master = ports.get(port_step(number, MASTER_ID))
        if group.is_gone(now) and (name in self._down or (of_master is not None and of_master.destination.is_unreachable)):
            self._close(name, ports)
            return
        self._down.discard(name)
        steps: dict[int, int] = {}
        for broker_id, address in group.addresses(now).items():
            step = port_step(number, broker_id)
            # High broker ids wrap around, so two brokers may have the same step. The first one gets the port.
            if step not in steps.values() and (port := self._ports.get(step) or await self._open(name, broker_id, step)):
                port.destination.lead_to("" if directory.is_of_another_group(name, address) else address, group.patience(broker_id, now))
                port.destination.set_stand_in(broker_id == MASTER_ID and bool(group.stand_in(now)))
                steps[broker_id] = step
                ports[step] = port
        self._steps[name] = steps
        at_master_port = group.addresses(now)[MASTER_ID]
        for destination in (port.destination for port in ports.values()):  # also the port that a promoted slave had
            # After a forced switch, a broker that is no longer listed may be a master of the former voters. No client may reach it.
            if group.is_switched and destination.address not in group.addresses(now).values():
                destination.lead_to("", Patience.NONE)
            destination.set_shadow(destination.broker_id != MASTER_ID and destination.address == at_master_port)

    def _close(self, name: str, ports: Mapping[int, _Port]) -> None:
        """Close the listeners of a group that is down.

        After a refused connection, each client tries another group at once. After an error answer, many do not.
        """
        self._down.add(name)
        self._steps.pop(name, None)
        for step, port in ports.items():
            del self._ports[step]
            port.accepting.cancel()
            port.destination.lead_to("", Patience.NONE)

    async def _open(self, name: str, broker_id: int, step: int) -> _Port | None:
        """Open the main port and the VIP port of one broker.

        Returns None if either is busy. No route may name the port then: it belongs to another program.
        """
        ip = self._base[0]
        main = self._base[1] + step
        listeners: dict[int, list[trio.abc.Listener[trio.abc.Stream]]] = {}
        try:
            async with AsyncExitStack() as opened:  # also a cancellation must not leave the first port open
                for below in (0, VIP_STEP):
                    listeners[below] = list(await self._host.listen((ip, main - below), key="remotingListenPort"))
                    for listener in listeners[below]:
                        opened.push_async_callback(trio.aclose_forcefully, listener)
                opened.pop_all()
        except ConfigError as error:
            if step not in self._failed:
                ports = f"{main - VIP_STEP} and {main}"
                log.error(
                    "clients cannot reach broker %d of %s, which needs the ports %s: %s; the proxy tries again to open them",
                    broker_id,
                    name,
                    ports,
                    error,
                )
            self._failed.add(step)
            return None
        self._failed.discard(step)
        port = self._ports[step] = _Port(Destination(name, broker_id, main), trio.CancelScope(), trio.Event())
        self._nursery.start_soon(self._accept, port, listeners)
        return port

    async def _accept(self, port: _Port, listeners: Mapping[int, list[trio.abc.Listener[trio.abc.Stream]]]) -> None:
        with port.scope:
            async with trio.open_nursery() as links:
                with port.accepting:
                    async with trio.open_nursery() as accepting:
                        for below, some in listeners.items():
                            serve = partial(self._serve, port.destination, below)
                            accepting.start_soon(partial(trio.serve_listeners, serve, some, handler_nursery=links))
        port.closed.set()
