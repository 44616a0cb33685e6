"""Measures the cluster simulator under a steady load: `python -m trmq_lab.reports.speed --rate 40 --seconds 60`.

A name server, a SYNC_MASTER and its slave run without faults. One client sends at a fixed rate, another consumes, and the history is
recorded as usual. The time runs from the first send to the last delivery. Exit code 1: a message was not answered SEND_OK, or not
delivered.
"""

from __future__ import annotations

import argparse
import platform
import sys
import time
from collections.abc import Sequence
from functools import partial

import attrs
import trio

from trmq.sim.determinism import run_seeded
from trmq_lab.cluster import Cluster, Flush, running
from trmq_lab.cluster_sim import fingerprint
from trmq_specs.history import MessageDelivered, SendFinished

DRAIN_S = 60.0


@attrs.frozen
class Load:
    """`rate` messages of `size` bytes a second, for so many seconds."""

    rate: float = 40.0
    seconds: float = 60.0
    size: int = 100
    flush: Flush = "ASYNC_FLUSH"
    seed: int = 0

    @property
    def messages(self) -> int:
        return round(self.rate * self.seconds)


@attrs.frozen
class Speed:
    """The result of a run. On a shared machine compare `cpu_s`, the processor time."""

    load: Load
    acknowledged: int
    given: int
    steps: int
    history_events: int
    simulated_s: float
    wall_s: float
    cpu_s: float
    fingerprint: str

    @property
    def complete(self) -> bool:
        return self.acknowledged == self.given == self.load.messages

    def __str__(self) -> str:
        load = self.load
        return (
            f"{load.messages} messages of {load.size} bytes, {load.rate:g} a second, through a synchronous pair with {load.flush} and its "
            f"name server: {self.acknowledged} SEND_OK, {self.given} delivered\n"
            f"{self.simulated_s:.2f} simulated s in {self.wall_s:.2f} s ({self.cpu_s:.2f} s of processor time): "
            f"{self.simulated_s / self.wall_s:.1f} simulated s/s ({self.simulated_s / self.cpu_s:.1f} by processor time), "
            f"{self.load.messages / self.cpu_s:.0f} messages/s, {self.steps / self.cpu_s:.0f} deliveries/s\n"
            f"seed {load.seed}, {self.history_events} history events, fingerprint {self.fingerprint[:16]}, "
            f"{platform.python_implementation()} {platform.python_version()}, Trio {trio.__version__}"
        )


async def drive(lab: Cluster, load: Load) -> None:
    """Send all messages, and wait until each is answered and delivered."""
    began = trio.current_time()
    body = "x" * load.size
    for number in range(load.messages):
        await trio.sleep_until(began + number / load.rate)
        lab.nursery.start_soon(partial(lab.send, body))
    with trio.move_on_after(DRAIN_S):
        while lab.clients.sending or count(lab, MessageDelivered) < load.messages:  # noqa: ASYNC110 (simulated time)
            await trio.sleep(0.1)


def count(lab: Cluster, kind: type[MessageDelivered] | type[SendFinished]) -> int:
    return sum(type(event) is kind for event in lab.events)


def measure(load: Load) -> Speed:
    """Run the load once."""
    found: list[Speed] = []

    async def main() -> None:
        async with running(load.seed, {"a": 1}, sync=True, flush=load.flush) as lab:
            await lab.create_topic(4)
            await lab.nursery.start(lab.clients.consume, "consumer")
            await lab.clients.producer()
            await trio.sleep(1)
            simulated = trio.current_time()
            steps = lab.world.net.steps
            history_events = len(lab.events)
            wall = time.perf_counter()
            cpu = time.process_time()
            await drive(lab, load)
            wall = time.perf_counter() - wall
            cpu = time.process_time() - cpu
            acknowledged = sum(isinstance(event, SendFinished) and event.status == "OK" for event in lab.events)
            found.append(
                Speed(
                    load,
                    acknowledged,
                    count(lab, MessageDelivered),
                    lab.world.net.steps - steps,
                    len(lab.events) - history_events,
                    trio.current_time() - simulated,
                    wall,
                    cpu,
                    fingerprint(lab.world, lab.events),
                )
            )

    run_seeded(main, load.seed)
    return found[0]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m trmq_lab.reports.speed", description="Measure the speed of the cluster simulator under load."
    )
    parser.add_argument("--rate", type=float, default=40.0, help="messages a simulated second")
    parser.add_argument("--seconds", type=float, default=60.0, help="simulated seconds of sending")
    parser.add_argument("--size", type=int, default=100, help="bytes of a message's body")
    parser.add_argument("--flush", choices=("SYNC_FLUSH", "ASYNC_FLUSH"), default="ASYNC_FLUSH")
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args(arguments)
    found = measure(Load(given.rate, given.seconds, given.size, given.flush, given.seed))
    sys.stdout.write(f"{found}\n")
    return 0 if found.complete else 1


if __name__ == "__main__":
    sys.exit(main())
