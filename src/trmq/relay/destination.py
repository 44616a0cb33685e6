"""`Destination`: the broker that a port leads to. `Dialler` connects to it, and waits during an election."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import attrs
import trio

from trmq.common import client_times
from trmq.errors import ConfigError
from trmq.host import Address, Host
from trmq.remoting import parse_address

from .directory import Patience

log = logging.getLogger("trmq.relay")

DIAL_S = client_times.master_wait_s()
"""The timeout of one dial.

A longer send timeout allows more dials, not longer ones: TCP would repeat a lost SYN ever more rarely.
"""
DIAL_AGAIN_S = 0.25
LAST_ANSWERS_S = 0.1
"""How long a copied link stays open after `end_copying`.

A master that has handed over passes the waiting sends on to its successor. With their answers, they need no repeat.
"""
DOUBT_S = 0.25
"""A master that is reached again after it was lost may be a slave by now. New connections wait this long for the name servers to tell of
it. Otherwise that slave's refusals would use up all tries of a send."""
WARN_EVERY_S = 60.0
Connect = Callable[[Address], Awaitable[trio.abc.Stream]]
"""Takes the address of a broker's main port. Raises `OSError`."""


@attrs.define(eq=False)
class Destination:
    """The broker to which one port of the proxy leads now. `address` is "" while none is known.

    Dials and links run in cancel scopes of this object, so that a change of the broker can end them.
    """

    group: str
    broker_id: int
    port: int
    address: str = ""
    patience: Patience = Patience.NONE
    expects_master: bool = False
    """This is the master's port, and its group has a master or awaits an election."""
    is_shadow: bool = False
    """This is a slave's port, and the master's port leads to the same broker."""
    is_stand_in: bool = False
    """This is the master's port, and it leads to a slave."""
    doubted_until: float = -math.inf
    """New connections wait until this time; see `DOUBT_S`."""
    was_lost: bool = False
    """The master has ended a connection, or a dial has failed."""
    is_unreachable: bool = False
    """The last dial has failed."""
    _dialling: dict[trio.CancelScope, None] = attrs.Factory(dict)
    _kept: dict[trio.CancelScope, None] = attrs.Factory(dict)
    _copying: dict[trio.CancelScope, None] = attrs.Factory(dict)
    _warned_at: dict[str, float] = attrs.Factory(dict)

    def lead_to(self, address: str, patience: Patience) -> None:
        """Set the port's broker and its patience. Any change restarts the dials, and a new address also ends the links to the old one."""
        if (address, patience) == (self.address, self.patience):
            return
        moved = address != self.address
        self.address = address
        self.patience = patience
        self.expects_master = patience is not Patience.NONE
        self.doubted_until = -math.inf
        self.was_lost = False
        for scope in self._dialling:
            scope.cancel()
        if moved:
            self.is_unreachable = False
            self._move_kept_links()
            self.end_copying()
            log.info(
                "port %d now forwards to %s (broker %d of broker group %s)", self.port, address or "nobody", self.broker_id, self.group
            )

    def set_shadow(self, is_shadow: bool) -> None:
        if is_shadow != self.is_shadow:
            self.is_shadow = is_shadow
            self._move_kept_links()  # only a closed connection makes the broker forget its heartbeats

    def set_stand_in(self, is_stand_in: bool) -> None:
        if is_stand_in and not self.is_stand_in:  # a demoted master keeps its address, and `StandIns` has not checked its links
            self.end_copying()
        self.is_stand_in = is_stand_in

    def _move_kept_links(self) -> None:
        for scope in self._kept:
            scope.cancel()

    def end_copying(self) -> None:
        """Let the links in `while_copying` end within `LAST_ANSWERS_S`."""
        for scope in self._copying:
            scope.deadline = min(scope.deadline, trio.current_time() + LAST_ANSWERS_S)

    def lost(self, address: str) -> None:
        """Note that the broker at this address has ended a connection, or has refused to be the master. Only the present master counts."""
        self.was_lost |= (self.address, self.patience) == (address, Patience.AFTER_FAILURE)

    def until_changed(self) -> AbstractContextManager[trio.CancelScope]:
        """A scope for a wait or a dial. It is cancelled when the address or the patience changes."""
        return _scope_in(self._dialling)

    def until_moved(self) -> AbstractContextManager[trio.CancelScope]:
        """A scope for a kept link's connection to its broker. It is cancelled when the address or `is_shadow` changes.

        An election alone does not end it: a master that hands over still serves.
        """
        return _scope_in(self._kept)

    def while_copying(self) -> AbstractContextManager[trio.CancelScope]:
        """A scope for a link whose frames the proxy cannot read. `end_copying` ends it."""
        return _scope_in(self._copying)

    def warn(self, kind: str, cause: str) -> None:
        """Log why a connection is closed, at most once in `WARN_EVERY_S` for each `kind`."""
        if (now := trio.current_time()) >= self._warned_at.get(kind, -math.inf) + WARN_EVERY_S:
            self._warned_at[kind] = now
            log.warning("port %d closes a connection, because %s", self.port, cause)


@contextmanager
def _scope_in(scopes: dict[trio.CancelScope, None]) -> Iterator[trio.CancelScope]:
    """Enter a new cancel scope, which is in `scopes` while the block runs."""
    with trio.CancelScope() as scope:
        scopes[scope] = None
        try:
            yield scope
        finally:
            del scopes[scope]


class Dialler:
    """Connects to the broker of a `Destination`. A master that cannot be reached is dialled again for `election_s`.

    `failed(group, address)` is told of each dial that fails. `hurry(seconds)` asks for quick polls of the name servers.
    """

    def __init__(self, host: Host, failed: Callable[[str, str], None], hurry: Callable[[float], None], election_s: float) -> None:
        self._host = host
        self._failed = failed
        self._hurry = hurry
        self._election_s = election_s

    async def reach(self, destination: Destination, connect: Connect) -> trio.abc.Stream | None:
        """Return a connection to the destination's present address, or None if it cannot be reached.

        It waits during an election, and begins again whenever the destination changes.
        """
        deadline = trio.current_time() + self._election_s
        if destination.was_lost:
            self._hurry(DOUBT_S)
        while True:
            with destination.until_changed():
                if destination.patience is Patience.FOR_ELECTION:
                    await trio.sleep_forever()  # the directory limits this wait
                if (doubted_until := destination.doubted_until) > trio.current_time():
                    await trio.sleep_until(doubted_until)
                address = destination.address
                try:
                    stream = await _dial(address, connect)
                except (OSError, ConfigError) as error:
                    self._failed(destination.group, address)
                    destination.was_lost = destination.patience is Patience.AFTER_FAILURE
                    destination.is_unreachable = True
                    if destination.patience is Patience.NONE or trio.current_time() >= deadline:
                        destination.warn("dial", f"{address or 'its broker'} of {destination.group} cannot be reached: {error}")
                        return None
                    await trio.sleep(DIAL_AGAIN_S)
                    continue
                destination.is_unreachable = False
                if destination.was_lost:
                    self._doubt(destination)
                is_doubted_anew = destination.doubted_until > doubted_until and trio.current_time() < deadline
                if address == destination.address and not is_doubted_anew:
                    return stream
                # The port has moved during the dial, or this master may be a slave by now. Dial again, after the wait for the name servers.
                self._host.reset(stream)

    def _doubt(self, destination: Destination) -> None:
        """Make new connections wait for `DOUBT_S`, and poll the name servers quickly meanwhile."""
        destination.doubted_until = trio.current_time() + DOUBT_S
        destination.was_lost = False
        self._hurry(DOUBT_S)


async def _dial(address: str, connect: Connect) -> trio.abc.Stream:
    if not address:
        raise OSError("no name server lists its address")
    with trio.move_on_after(DIAL_S):
        return await connect(parse_address(address))
    raise OSError(f"no connection within {DIAL_S:g} s")
