"""Asks the other brokers of the group for their clocks, and computes the correction that most wall clocks ask for.

`keeper` calls these functions, and changes the group's clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import ceil
from typing import NamedTuple

import msgspec
import trio

from trmq.broker.base.turns import finished
from trmq.broker.services.cluster.cluster_lookup import ABOUT_BYTES_MAX, ASK_S
from trmq.broker.services.cluster.replication import Replication
from trmq.errors import TrmqError
from trmq.log.base.clock import JUMP_MS, Corrections, GroupClock, Step
from trmq.remoting import RemotingClient, parse_address
from trmq.wire.bodies import decode_in_steps
from trmq.wire.bodies.route import KVTable
from trmq.wire.clock import CLOCK_FIELD, wall_ms_of
from trmq.wire.codes import RequestCode, ResponseCode

NEAR_MS = 2000
"""Two steps of a clock that differ by at most this much count as the same. A master then prefers that of its own wall clock."""


class Reading(msgspec.Struct, frozen=True):
    """A broker's answer to `ask_peers`: its wall clock, and its view of the group's clock."""

    broker_name: str
    address: str
    wall_ms: int
    group_ms: int | None
    """None while the broker's clock is in doubt."""
    corrections: Corrections
    stops: tuple[Step, ...]


class Skew(NamedTuple):
    """The bounds of how far another clock is ahead of this broker's `GroupClock`."""

    low_ms: int
    high_ms: int

    @property
    def agrees(self) -> bool:
        """Whether the two clocks may differ by no more than `JUMP_MS`."""
        return self.low_ms <= JUMP_MS and self.high_ms >= -JUMP_MS

    def plus(self, ms: int) -> Skew:
        return Skew(self.low_ms + ms, self.high_ms + ms)


class Peer(NamedTuple):
    """Another broker's wall clock and group clock, both relative to this broker's `GroupClock`."""

    wall: Skew
    group: Skew | None
    corrections: Corrections | None
    """None from a broker that has only its wall clock."""
    stops: tuple[Step, ...] = ()


def correction_ms(own_ms: int, others: Sequence[Skew]) -> int:
    """The largest step of the group's clock that most wall clocks ask for, or 0. `own_ms` is the skew of the master's wall clock."""
    walls = [Skew(own_ms, own_ms), *others]
    ahead_ms = sorted((wall.low_ms for wall in walls), reverse=True)[len(walls) // 2]
    behind_ms = sorted(wall.high_ms for wall in walls)[len(walls) // 2]
    if Skew(ahead_ms, behind_ms).agrees:
        return 0
    step_ms = ahead_ms if ahead_ms > 0 else behind_ms
    return own_ms if abs(own_ms - step_ms) <= NEAR_MS else step_ms


def counts_pauses(former: Corrections, step_ms: int) -> bool:
    """A single broker's `Corrections.alone` after this step. A step that undoes the last one shows a wrong clock, and no pause."""
    if abs(step_ms) <= NEAR_MS:
        return former.alone
    undoes_last_step = bool(former.steps) and abs(former.steps[-1].ms + step_ms) <= NEAR_MS
    return not undoes_last_step and (former.alone or step_ms > 0)


def after_outage(walls: Sequence[Skew], outage_ms: int) -> Skew:
    """Choose the wall clock to believe when all brokers have lost the group's clock.

    A clock that shows a time before the outage is wrong. Of the others, the median wins, and of two middle ones the earlier.
    """
    possible = sorted(wall for wall in walls if wall.high_ms + JUMP_MS >= -outage_ms)
    return possible[(len(possible) - 1) // 2] if possible else Skew(0, 0)


def peer_addresses(replication: Replication) -> list[str]:
    """The client addresses of a master's slaves, or of a slave's master, as far as they are known."""
    if replication.slave is not None:
        master = replication.slave.master
        return [] if master is None or parse_address(master.name) == master.ha_address else [master.name]
    joined = {slave.broker_id: slave.address for conn, slave in replication.joined.items() if not conn.closed}
    # The standbys must neither delay nor outvote the voters. But a single voter has no other clock to check its own.
    ignored = replication.replicas.standbys if replication.policy.size() > 1 else frozenset[int]()
    return sorted({address for broker_id, address in {**replication.policy.registered, **joined}.items() if broker_id not in ignored})


async def ask_peers(client: RemotingClient, addresses: Iterable[str], clock: GroupClock, own: Reading) -> list[Peer]:
    """Ask these brokers for their clocks, and return those of the brokers that answer in time.

    A stale address may lead to another group, or to this broker, which was a slave. Such answers are left out.
    """
    peers: dict[str, Peer] = {}

    async def ask(address: str) -> None:
        with suppress(TrmqError, OSError, ValueError, RecursionError, KeyError):
            conn = await client.connection(address, timeout=ASK_S)
            asked_at = trio.current_time()
            answer = await conn.request(RequestCode.GET_BROKER_RUNTIME_INFO, {CLOCK_FIELD: "true"}, timeout=ASK_S)
            now_ms = clock.now_ms()
            took_s = trio.current_time() - asked_at
            if answer.code == ResponseCode.SUCCESS and len(answer.body) <= ABOUT_BYTES_MAX and took_s <= ASK_S:
                table = (await finished(decode_in_steps(answer.body, KVTable))).table
                zero = Skew(-now_ms, ceil(took_s * 1000) - now_ms)  # the skew of a clock that has answered 0
                # The other broker reports no group clock. Its wall clock is known only to the second.
                if CLOCK_FIELD not in table:
                    wall = zero.plus(wall_ms_of(table))
                    peers[address] = Peer(Skew(wall.low_ms, wall.high_ms + 1000), None, None)
                elif (told := msgspec.json.decode(table[CLOCK_FIELD], type=Reading)).broker_name == own.broker_name:
                    group = None if told.group_ms is None else zero.plus(told.group_ms)
                    peers[told.address] = Peer(zero.plus(told.wall_ms), group, told.corrections, told.stops)

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(ask, address)
    return [peer for address, peer in peers.items() if address != own.address]
