"""`trmq demo sites`: one group in two sites. It runs the commands that an operator would type."""

from __future__ import annotations

import subprocess
from typing import Any

import attrs
import trio

from trmq.client import Client, Consumer, Producer
from trmq.cluster_ops.processes.supervisor import own_command
from trmq.real_host.children import out_of_reach_of_ctrl_c
from trmq.replica.standing.committed_marks import SAVE_S
from trmq.wire.bodies.sites import SiteState

from .delivery_account import OK
from .demo_elections import BETWEEN_S, RETRY_S
from .demo_run import AGAIN_S, HELD_MAX, START_MAX_S, TOPIC, DemoFailed, FailoverDemo

# The numbers of the brokers in each site. East has the voters at the start, and west the standbys.
EAST = (0, 1, 2)
WEST = (3, 4, 5)


def _ids(site: tuple[int, ...]) -> str:
    """The ids of a site's brokers as `trmq ha switch` takes them, such as "n0,n1,n2"."""
    return ",".join(f"n{member}" for member in site)


@attrs.define
class SitesDemo(FailoverDemo):
    """Switches from the site east to west, loses west, forces the switch back, and resends the messages that only west had.

    East is killed shortly before west is lost. On one machine, east would otherwise lack no message.
    """

    mq: Client = attrs.field(init=False)

    def introduction(self) -> str:
        return f"the voters {_ids(EAST)} in the site east, the standbys {_ids(WEST)} in the site west, and a name server"

    def producer_options(self) -> dict[str, Any]:
        return {"retry_in_group": RETRY_S}

    async def first_message(self, mq: Client, producer: Producer) -> None:
        """Wait until both sites follow one master, create the topic, and send one replicated message."""
        self.mq = mq
        master = (await self.all_following())[0].master
        await mq.admin.create_topic(TOPIC, queues=1)
        if await self.send(producer) != OK:
            raise DemoFailed("the demo's first message was not replicated; run the demo with --keep to keep the servers' log files")
        self.say(f"{master} is elected, and the first message is replicated after {self.note('first_replicated', self.seconds)}")

    async def act(self, producer: Producer, consumer: Consumer, nursery: trio.Nursery) -> None:
        self.begin_traffic(producer, consumer, nursery)
        await trio.sleep(BETWEEN_S)
        await self.switch_to_west()
        await self.lose_west(producer)
        await self.force_east()
        await self.bring_west_back()
        await self.settle()

    async def switch_to_west(self) -> None:
        """Make west the voters by a planned switch, and report how that has disturbed the producer."""
        began = self.seconds
        await self.command("ha", "switch", _ids(WEST), "--all")
        await trio.sleep(BETWEEN_S)
        pause = self.note("longest_send_pause", self.account.longest_pause(began, self.seconds))
        failed = len(self.account.refused) + len(self.account.unknown)
        self.say(f"west serves, and east is the standby: {failed:,} sends failed, and the longest pause was {pause}")
        await self.all_following()

    async def lose_west(self, producer: Producer) -> None:
        """Let west acknowledge messages that east lacks and the consumer has not read. Then kill west, and start east again."""
        # Wait until east has saved a committed mark. Without one, it could not tell after its restart from when on messages may be lost.
        await trio.sleep(SAVE_S)
        self.consumer_paused = True
        await self.kill_site(EAST)
        self.say("east is down, and the consumer pauses; west goes on, so only west has the next messages")
        for _ in range(2 * HELD_MAX):
            await self.send(producer)
        await self.kill_site(WEST)
        self.say("kill -9 of all brokers in west: that site is lost")
        self.consumer_paused = False
        self.changes.notify_all()
        await self.start_site(EAST)
        self.say("east runs again, but standbys elect no master by themselves")

    async def force_east(self) -> None:
        """Make east the voters by a forced switch, and wait for its first acknowledgement."""
        began = self.seconds
        await self.command("ha", "switch", _ids(EAST), "--all", "--force", "--yes")
        await self.until(lambda: self.first_ok("a", began) is not None, "east did not take over")
        took = self.note("producer_went_on", (self.first_ok("a", began) or 0.0) - began)
        self.say(f"east serves: first acknowledgement {took} after the start of the command")

    async def bring_west_back(self) -> None:
        """Restart west as the standby site, and resend the messages that the forced switch has lost."""
        await self.start_site(WEST)
        await self.all_following()
        self.say("west returns as the standby, and keeps the messages that no other site has")
        await self.command("ha", "resend", "--all")

    async def kill_site(self, site: tuple[int, ...]) -> None:
        async with trio.open_nursery() as nursery:
            for member in site:
                nursery.start_soon(self.supervisor.kill, f"a-{member}")

    async def start_site(self, site: tuple[int, ...]) -> None:
        async with trio.open_nursery() as nursery:
            for member in site:
                nursery.start_soon(self.supervisor.restart, f"a-{member}")

    async def command(self, *words: str) -> None:
        """Run `trmq` with these words against the cluster, and print its output. Raises `DemoFailed` if it fails."""
        self.say(f"$ trmq {' '.join(words)}")
        command = [*own_command(), *words, "-n", self.supervisor.name_server]
        done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.STDOUT, check=False, **out_of_reach_of_ctrl_c())
        for line in done.stdout.decode(errors="replace").splitlines():
            self.say(f"    {line}")
        if done.returncode:
            raise DemoFailed(f"`trmq {' '.join(words)}` ended with exit code {done.returncode}; --keep keeps the logs")

    async def all_following(self) -> list[SiteState]:
        """Wait until a master and all others are registered, and the logs of both sites have its epoch."""
        with trio.move_on_after(START_MAX_S):
            while True:
                states = list((await self.mq.admin.sites.states()).get("a", {}).values())
                agree = len(states) == len(EAST + WEST) and len({(state.master, state.last_epoch) for state in states}) == 1
                registered = {info.address for info in await self.mq.admin.cluster(with_standbys=True)}
                is_whole = agree and len(registered) == len(states)
                if is_whole and states[0].master and any(info.broker_id == 0 for info in await self.mq.admin.cluster()):
                    return states
                await trio.sleep(10 * AGAIN_S)
        raise DemoFailed(f"the brokers of both sites did not follow one master within {START_MAX_S:g} s; --keep keeps the logs")
