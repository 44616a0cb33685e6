"""Test rig: a static topic in the simulated cluster."""

from __future__ import annotations

import trio
from msgspec.structs import replace

import trmq
from simulated.client.lab import ClusterRig
from trmq.credentials import Credentials
from trmq.remoting import RemotingClient
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.mapping import Part, QueueMapping
from trmq.wire.codes import RequestCode as Code
from trmq.wire.command import Command

QUEUES = [trmq.MessageQueue("S", "__syslo__global__", number) for number in range(2)]
QUEUE = QUEUES[0]


class Operator:
    """Does what `mqadmin` does, with a topic S of two queues. Physical queue ids differ from the logical ones."""

    def __init__(self, lab: ClusterRig, credentials: Credentials | None = None) -> None:
        self.lab, self.epoch = lab, 1
        self.masters: dict[str, str] = {}
        """Group -> its master, unless both have one name."""
        self.accepted = {0}
        """The codes after which it goes on."""
        self.remoting = RemotingClient(lab.world.host("operator"), lab.nursery, credentials=credentials)
        self.parts = {0: [Part("a", 0, 1)], 1: [Part("a", 0, 0)]}

    async def ask(self, at: str, code: int, body: bytes = b"", /, **fields: object) -> Command:
        named = {"topic": "S", "queueId": "0", "consumerGroup": "g"} | {name: str(value) for name, value in fields.items()}
        return await self.remoting.request(self.lab.address(self.masters.get(at, at)), code, named, body, timeout=30)

    async def offset(self, at: str, code: int, **fields: object) -> int:
        answer = await self.ask(at, code, **fields)
        assert answer.code == 0, answer.remark
        return int(answer.ext["offset"])

    async def tell(self, at: str) -> Command:
        body = encode_body(QueueMapping("S", at[0], total_queues=2, epoch=self.epoch, hosted_queues=self.parts))
        shape = {"readQueueNums": 5, "writeQueueNums": 5, "perm": 6, "topicFilterType": "SINGLE_TAG", "order": "false"}
        return await self.ask(at, Code.UPDATE_AND_CREATE_STATIC_TOPIC, body, defaultTopic="TBW102", **shape)

    async def publish(self, *brokers: str) -> None:
        for at in brokers:
            answer = await self.tell(at)
            assert answer.code in self.accepted, answer.remark

    async def begin_move(self, to: str) -> None:
        """Give queue 0 a new leader, without logical offsets."""
        last = self.parts[0][-1]
        self.epoch += 1
        self.parts[0].append(Part(to, last.gen + 1, last.gen + 2, -1))
        await self.publish(to, last.bname)

    async def end_move(self) -> None:
        last = self.parts[0][-1]
        self.parts[0][-1] = replace(last, logic_offset=10_000 * last.gen)
        await self.publish(last.bname)

    async def move(self, to: str) -> None:
        await self.begin_move(to)
        await self.end_move()


async def created(lab: ClusterRig, credentials: Credentials | None = None) -> Operator:
    await (operator := Operator(lab, credentials)).publish("a", "b")
    return operator


async def send(producer: trmq.Producer, count: int = 2) -> list[int]:
    results = [await producer.send("S", b"m", queue=QUEUE) for _ in range(count)]
    assert {result.queue for result in results} == {QUEUE}
    return [result.offset for result in results]


async def three_parts(operator: Operator, mq: trmq.Client) -> list[int]:
    """Two messages each at a, b and a again, 10 s apart."""
    async with mq.producer() as producer:
        sent = await send(producer)
        for to in "ba":
            await trio.sleep(10)
            await operator.move(to)
            sent += await send(producer)
    assert sent == [0, 1, 10_000, 10_001, 20_000, 20_001]
    return sent


async def lose_and_write_again(lab: ClusterRig, operator: Operator) -> None:
    """Group a promotes its slave, which lacks the last messages, and gives their offsets to new ones. Then the queue moves."""
    lab.crash("a")
    async with lab.connect("other") as mq, mq.producer() as producer:
        await mq.admin.change_role(lab.address("a1"), "ASYNC_MASTER")
        operator.masters["a"] = "a1"
        for number in range(3):
            await producer.send("S", f"new {number}", queue=QUEUE)
        await operator.move("b")
        await producer.send("S", "moved", queue=QUEUE)
