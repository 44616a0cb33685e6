"""Steps and settings that several tests of elections share."""

from __future__ import annotations

from typing import Any

import trio

from simulated.broker.pair import Pair
from simulated.controller.rig import start_controller
from simulated.failover.group import OK, Group
from trmq.broker.service import Broker
from trmq.common.record import decode_records

NEVER_FLUSHES = {"flush_interval_commit_log": 600_000}

SEGMENT = 1 << 14
SMALL: dict[str, Any] = {"mapped_file_size_commit_log": SEGMENT, "max_message_size": 4000}
FILLER = [bytes(3000)] * 12


async def expire(*brokers: Broker) -> None:
    """Retention removes all files but the last."""
    for broker in brokers:
        with trio.fail_after(60):
            while len(broker.store.log.segments) > 1:
                await broker.opened.store_service.cleaner.clean(broker.now_ms(), at_once=True)
                await trio.sleep(1)


async def outlive(made: Group) -> tuple[str, str, str]:
    """Returns the master, a slave that is down and needs expired records, and the other slave."""
    master = await made.master()
    away, other = made.others(master)
    await trio.sleep(2)
    assert await made.send(master, b"old") == [OK]
    await trio.sleep(1)
    made.crash(away)
    assert await made.send(master, *FILLER, b"new") == [OK] * 13
    await expire(made[master], made[other])
    return master, away, other


async def bodies(two: Pair, name: str) -> list[bytes]:
    answer = await (await two.client(name)).pull("T", two.lab.brokers[name].store.queue("T", 0).min_offset)
    return [bytes(message.body) for message in decode_records(answer.body)]


def masters(made: Group) -> list[str]:
    return [name for name, broker in made.lab.brokers.items() if not broker.is_slave]


async def whole(made: Group) -> list[str]:
    """The master, then its slaves."""
    master = await made.master()
    await trio.sleep(2)
    return [master, *made.others(master)]


async def stop_all(made: Group, master: str) -> None:
    for name in (*made.others(master), master):
        made[name].stop()
        await trio.sleep(0.1)
    await trio.sleep(4)
    for name in made.names:
        made.crash(name)


async def move(made: Group, master: str, mode: str) -> str:
    """Returns the new master."""
    await stop_all(made, master)
    made.mode = mode
    made.controller = made.controller or await start_controller(made.world, made.lab.nursery)
    for name in (master, *made.others(master)):
        await made.start(name)
    return await made.master(within=30)


async def begin_with_the_last_file(made: Group) -> None:
    await made.lab.start_broker("0", broker_name="a", **SMALL)
    assert await made.send("0", b"old", *FILLER) == [OK] * 13
    for name in made.others("0"):
        await made.lab.start_broker(name, broker_name="a", broker_role="SLAVE", broker_id=int(name), sync_from_last_file=True, **SMALL)
    await trio.sleep(5)
    assert made["1"].store.min_phy
