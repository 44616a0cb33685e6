"""How long a group has no master after its master has fallen silent."""

from contextlib import suppress

import pytest
import trio

from simulated.broker.secured import ROOT, SECURED, signing
from simulated.failover.group import group, until
from trmq.errors import TrmqError


async def outages(seed, count):
    """The seconds from a pause or a power cut until the next master commits.

    A packet takes up to 2 ms, each tenth up to 50 ms as on a busy machine, and an fsync up to 20 ms."""

    async def keep_sending(name):
        client = await signing(made.lab, ROOT, name)
        with suppress(TrmqError):
            while True:
                await client.send("T")

    found = []
    async with group("vote", seed=seed, **SECURED) as made:
        dice = made.world.rng("test")
        made.lab.nodes.delay_links(lambda rng: rng.uniform(0.0001, 0.002 if rng.random() < 0.9 else 0.05))
        for _ in range(count):
            for name in made.names:
                made[name].host.disk.latency = lambda op, path: dice.uniform(0.001, 0.02) if "sync" in op else 0.0
            master, is_paused = await made.master(), dice.random() < 0.5
            if dice.random() < 0.5:
                await made[master].failover.elector.transfer(int(dice.choice(made.others(master))) + 1)
                master = await made.master(but=master)
                await trio.sleep(0.5)
            host = made.world.hosts[f"broker-{master}"]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_sending, master)
                await trio.sleep(dice.uniform(0.02, 0.12))
                if dice.random() < 0.5:  # one slave misses the last records
                    made.lab.nodes.cut(host.name, f"broker-{dice.choice(made.others(master))}")
                    await trio.sleep(0.01)
                if is_paused:
                    host.pause()
                else:
                    made.crash(master, "power")
                nursery.cancel_scope.cancel()
            began = trio.current_time()
            await made.master(but=master, within=60)
            found.append(trio.current_time() - began)
            made.lab.nodes.heal()
            host.resume()
            if not is_paused:
                await made.start(master)
            await until(lambda: sum(made[name].round.replication.link_is_up for name in made.names) == 2, 30)
            await trio.sleep(dice.uniform(0.5, 2))
    return found


@pytest.mark.slow
async def test_a_silent_master_is_replaced_well_within_the_timeout_of_a_send(autojump_clock, seed):
    assert max(await outages(seed, 40)) < 2.3
