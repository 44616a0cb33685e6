"""How long a role change takes on a real disk, with many active queues.

    python benchmarks/role_change.py [--queues 5000] [--queues-per-topic 8] [--tail 100] [--runs 5] [--window KEYS] [--folder DIR]

The measured broker runs in this process. The other member of its group runs in a second one, with the name server. Before each change every
queue gets a message and a consumer offset. A change is timed from the call until the broker listens in its new role. A truncation is timed
from the moment the slave has found the divergence until it listens again.
"""

from __future__ import annotations

import argparse
import re
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import trio
from shared.ordinary import ORDINARY

import trmq
from trmq.broker.service import Broker
from trmq.broker.serving.server.refusals import while_leaving
from trmq.broker.serving.server.requests import REQUESTS
from trmq.cli.servers.garbage import expect_objects
from trmq.config import BrokerConfig
from trmq.real_host import RealHost
from trmq.real_host.limits import raise_file_limit
from trmq.remoting import Connection, RemotingClient
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import UpdateConsumerOffset
from trmq.wire.headers.send import SendMessageV2

sys.path.insert(0, str(Path(__file__).parent.parent / "tests"))

from process.rig.processes import TRMQ, ServerProcess
from support.waiting import wait_until_async

MASTER = "ASYNC_MASTER"
SEGMENT_BYTES = 64 << 20


class Group:
    def __init__(self, broker: Broker, other: str, mq: trmq.Client, remoting: RemotingClient, options: argparse.Namespace) -> None:
        self.broker, self.other, self.admin, self.remoting, self.options = broker, other, mq.admin, remoting, options
        self.times: dict[str, list[tuple[float, float]]] = defaultdict(list)

    @contextmanager
    def timed(self, name: str) -> Iterator[None]:
        wall, cpu = time.perf_counter(), time.thread_time()
        yield
        self.times[name].append(((time.perf_counter() - wall) * 1000, (time.thread_time() - cpu) * 1000))

    async def load(self, address: str, queues: int) -> None:
        conn = await self.remoting.connection(address)
        for first in range(0, queues, 50):
            async with trio.open_nursery() as nursery:
                for number in range(first, min(queues, first + 50)):
                    nursery.start_soon(self.send_and_commit, conn, *divmod(number, self.options.queues_per_topic))

    async def send_and_commit(self, conn: Connection, topic: int, queue_id: int) -> None:
        header = SendMessageV2("p", f"T{topic}", "TBW102", self.options.queues_per_topic, queue_id, 0, 0, 0, ORDINARY.encoded())
        answer = await conn.request(RequestCode.SEND_MESSAGE_V2, header, bytes(200), timeout=60)
        assert answer.code == 0, answer.remark
        conn.oneway(
            RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", f"T{topic}", queue_id, int(answer.ext["queueOffset"]) + 1)
        )

    async def promote(self) -> None:
        await wait_until_async(lambda: self.broker.round.replication.link_is_up, "the broker follows", pause=0.002)
        await self.load(self.other, self.options.queues)
        await self.admin.change_role(self.other, "SLAVE", 2)
        with self.timed("promotion"):
            await self.broker.change_role(MASTER)
        await wait_until_async(lambda: self.broker.round.replication.replicas.connected > 0, "its slave is connected", pause=0.002)
        await self.load(self.broker.public_address, self.options.queues)

    async def demote(self) -> None:
        with self.timed("demotion, with the hand-over to a slave"):
            await self.broker.change_role("SLAVE", 1)
        await self.admin.change_role(self.other, MASTER)

    async def demote_with_tail(self) -> None:
        broker = self.broker
        assert broker.round.replication.master is not None
        await broker.round.replication.master.log_copied()
        broker.round.handlers[RequestCode.TRMQ_JOIN] = while_leaving(REQUESTS[RequestCode.TRMQ_JOIN])
        broker.round.replication.master.sessions.dismiss("the benchmark needs a tail")
        await self.load(broker.public_address, self.options.tail)
        with self.timed("demotion of a master that has lost its slave"):
            await broker.change_role("SLAVE", 1)
        assert broker.offsets.table
        role, end = broker.role, broker.store.max_phy
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.admin.change_role, self.other, MASTER)
            await broker.rounds.leaving.wait()
            with self.timed(f"its truncation by {self.options.tail} messages"):
                await wait_until_async(lambda: broker.role is not role, "the broker has left its role", pause=0.002)
        assert broker.store.max_phy < end


@contextmanager
def other_member(folder: Path) -> Iterator[tuple[str, str]]:
    """Run the other broker. Gives its address and that of its name server."""
    words = f"serve --broker-name a --listen-port 0 --namesrv-port 0 --set haListenPort=0 --set mappedFileSizeCommitLog={SEGMENT_BYTES}"
    ready = r"broker\[a, (\S+)\].* name server is (\S+),"
    with ServerProcess([*TRMQ, *words.split(), "--flush", "async", "--store", folder / "store"], folder).start() as server:
        yield re.findall(ready, server.line(ready))[0]


async def measure(folder: Path, other: str, names: str, options: argparse.Namespace) -> None:
    config = BrokerConfig(
        broker_name="a",
        broker_role="SLAVE",
        broker_id=1,
        namesrv_addr=names,
        listen_port=0,
        ha_listen_port=0,
        flush_disk_type="ASYNC_FLUSH",
        mapped_file_size_commit_log=SEGMENT_BYTES,
        duplicate_window_keys=options.window,
    )
    broker = Broker(RealHost(folder), config)
    async with trmq.connect(names) as mq, trio.open_nursery() as nursery:
        await nursery.start(broker.run)
        group = Group(broker, other, mq, RemotingClient(broker.host, nursery), options)
        await wait_until_async(lambda: broker.round.replication.link_is_up, "the broker follows", pause=0.002)
        await mq.admin.create_group("g")  # a broker refuses the offsets of an unknown group
        for step in [group.promote, group.demote, group.promote, group.demote_with_tail] * options.runs:
            await step()
        nursery.cancel_scope.cancel()
    print(f"| {options.queues} queues | min ms | median ms | max ms | CPU of the event loop, median ms |\n|---|---|---|---|---|")
    for name, times in group.times.items():
        wall, cpu = zip(*times, strict=True)
        print(f"| {name} | {min(wall):.0f} | {statistics.median(wall):.0f} | {max(wall):.0f} | {statistics.median(cpu):.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"queues": 5000, "queues-per-topic": 8, "tail": 100, "runs": 5, "window": 0}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--folder", help="on the disk to measure")
    options = parser.parse_args()
    raise_file_limit()
    expect_objects()
    with tempfile.TemporaryDirectory(dir=options.folder) as folder, other_member(Path(folder, "other")) as (other, names):
        trio.run(measure, Path(folder, "measured"), other, names, options)


if __name__ == "__main__":
    main()
