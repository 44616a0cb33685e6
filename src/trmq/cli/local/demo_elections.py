"""`trmq demo failover --mode controller|raft`: one group of three brokers, whose master is killed again and again."""

from __future__ import annotations

from statistics import median
from typing import Any

import attrs
import trio

from trmq.client import Client, Consumer, Producer
from trmq.cluster_ops.processes.nodes import RELAY
from trmq.cluster_ops.processes.supervisor import is_free
from trmq.errors import TrmqError
from trmq.real_host import RealHost
from trmq.relay.ports import FIRST_MASTER, GROUP_PORTS
from trmq.remoting import RemotingClient

from . import demo_application
from .delivery_account import OK
from .demo_application import PlainSender
from .demo_run import AGAIN_S, START_MAX_S, TOPIC, DemoFailed, FailoverDemo

KILLS = 5
BETWEEN_S = 1.5
"""How long the traffic runs undisturbed before the next event."""
WINDOW_KEYS = 100_000
"""The brokers' duplicateWindowKeys."""
RETRY_S = 10.0
"""The producer's `retry_in_group`."""
PROXY_PORT = 9900
PROXY_PORTS = FIRST_MASTER + GROUP_PORTS


async def free_proxy_port() -> int:
    """Find a port for the remoting proxy, with free ports for one broker group above it. Raises `DemoFailed`."""
    for first in range(PROXY_PORT, PROXY_PORT + 20 * PROXY_PORTS, PROXY_PORTS):
        if all([await is_free(port) for port in range(first, first + PROXY_PORTS)]):
            return first
    raise DemoFailed(f"the proxy finds no {PROXY_PORTS} free ports in a row above {PROXY_PORT}")


@attrs.define
class ElectionDemo(FailoverDemo):
    """Kills the elected master `KILLS` times, and measures how long no send is acknowledged.

    The brokers have a window against duplicates, and the producer retries in their group.
    """

    mode: str = "raft"
    mq: Client = attrs.field(init=False)
    applications: dict[str, PlainSender] = attrs.Factory(dict)
    """Two producers that behave like Java's: "direct" uses the name server, and "proxy" uses the proxy."""

    async def run(self) -> dict[str, Any]:
        found = await super().run()
        return found | {"applications": {way: {"sent": one.sent, "failed": one.failed} for way, one in self.applications.items()}}

    def introduction(self) -> str:
        return f"three brokers that {'vote for their master' if self.mode == 'raft' else 'a controller watches'}, a name server and a proxy"

    def producer_options(self) -> dict[str, Any]:
        return {"retry_in_group": RETRY_S}

    async def first_message(self, mq: Client, producer: Producer) -> None:
        """Wait for a master with both slaves, create the topics, and send one replicated message."""
        self.mq = mq
        master = await self.master()
        await mq.admin.create_topic(TOPIC, queues=2)
        await mq.admin.create_topic(demo_application.TOPIC, queues=1)
        if await self.send(producer) != OK:
            raise DemoFailed("the first message was not replicated; --keep keeps the logs")
        self.say(f"{master} is elected, and the first message is replicated after {self.note('first_replicated', self.seconds)}")

    async def act(self, producer: Producer, consumer: Consumer, nursery: trio.Nursery) -> None:
        """Start the traffic, kill the master again and again, and report the pauses and the failed sends."""
        self.begin_traffic(producer, consumer, nursery)
        self.applications = {"direct": PlainSender(self.supervisor.name_server), "proxy": PlainSender(self.address(RELAY))}
        for application in self.applications.values():
            nursery.start_soon(application.run, RemotingClient(RealHost(self.folder / "client"), nursery), self.stop)
        self.say("two more producers behave like Apache's Java client with its defaults; one of them uses the proxy as its name server")
        pauses = []
        for _ in range(KILLS):
            await trio.sleep(BETWEEN_S)
            pauses.append(await self.kill_master())
        await self.settle()
        middle = self.note("no_master_median", median(pauses))
        longest = self.note("no_master_max", max(pauses))
        self.say(f"time without a master: median {middle}, longest {longest}")
        direct, proxy = (f"{one.failed:,} of {one.sent:,}" for one in self.applications.values())
        self.say(f"failed sends with Java's defaults: {direct} without the proxy, {proxy} through the proxy")

    async def kill_master(self) -> float:
        """Kill the master, wait until another broker acknowledges a send, and restart the killed one.

        Returns the longest time without an acknowledgement, in seconds.
        """
        old = await self.master()
        pid = self.supervisor.members[old].pid
        before = self.seconds
        await self.supervisor.kill(old)
        death = self.seconds + 0.02  # answers of the dead master may still be in the socket
        await self.until(lambda: any(self.account.acks_of("a", death)), "no other broker took over")
        pause = self.account.longest_pause(before - 0.1, self.seconds)
        account = self.account
        self.say(
            f"kill -9 {pid} ({old}): no master for {pause * 1000:.0f} ms; acknowledged {len(account.acks):,}, "
            f"received {account.received_count:,}, duplicated {account.duplicated:,}"
        )
        await self.supervisor.restart(old)
        return pause

    async def master(self) -> str:
        """Wait until the name server lists a master that both slaves follow. Returns its name."""
        names = {member.node.address: member.node.name for member in self.supervisor.brokers}
        why = "none is registered"
        with trio.move_on_after(START_MAX_S):
            while True:
                try:
                    for info in await self.mq.admin.cluster():
                        runtime = await self.mq.admin.broker_runtime(info.address) if info.broker_id == 0 else {}
                        # All three replicas are in sync, and the master's quorum is counted among two others.
                        if runtime.get("haInSync") == "3" and runtime.get("haWaitsFor", "").count(",") == 1:
                            return names[info.address]
                except TrmqError as error:
                    why = str(error)
                await trio.sleep(5 * AGAIN_S)
        raise DemoFailed(f"no master had both slaves in sync within {START_MAX_S:g} s: {why}")
