"""A broker may refuse an extreme value. If it accepts one, its later work and its next start must bear it."""

from __future__ import annotations

import json
import logging
from random import Random
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker import lite_helpers as lite
from simulated.broker import popping
from simulated.broker.harness import BrokerRig, Client, bodies, running
from simulated.broker.produce.batching import create
from simulated.broker.timed import recall
from simulated.broker.transacting import end
from trmq import message as m
from trmq.common.record import decode_records
from trmq.sim.world import World
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.recall import RecallHandle
from trmq.wire.transaction import CHECK_IMMUNITY, OF_A_COPY, RELEASED, TRANSACTION_ID

BODY_MAX = 40_000
CONFIG: dict[str, Any] = {"max_message_size": BODY_MAX, "mapped_file_size_commit_log": 1 << 17, "recall_message_enable": True}
CONFIG |= {"transaction_time_out": 500, "transaction_check_interval": 2000, "transaction_check_max": 2}
INT32 = [0, 1, -1, 2**31 - 1, -(2**31)]
INT64 = [*INT32, 2**31, 2**63 - 1, -(2**63)]
TEXTS = [*map(str, INT64), "9" * 18, "9" * 4300, "9" * 5000]
TEXTS += ["", " 2", "1_0", "٣", "²", "1e999", "true", "\0" * 500, "a\x01b", "T", m.TIMER_TOPIC]
NAMES = [m.DELAY, m.REAL_TOPIC, m.REAL_QID, m.RETRY_TOPIC, m.PRIORITY, m.INNER_NUM, m.INNER_BASE, m.UNIQ_KEY, m.KEYS, m.TAGS, m.WAIT]
NAMES += [m.LITE_TOPIC, m.LITE_OFFSET, m.LITE_SINCE, m.TIMER_DEL_UNIQKEY, m.PRODUCER_GROUP, m.ORIGIN_MESSAGE_ID, TRANSACTION_ID]
NAMES += [CHECK_IMMUNITY, *sorted({*m.TIMER_PROPERTIES, *OF_A_COPY, *RELEASED})]
HALF = {m.TRAN_MSG: "true", m.PRODUCER_GROUP: "p"}
WAYS = [{}, {}, {m.DELAY: "1"}, {m.TIMER_DELAY_MS: "2500"}, HALF, HALF | {m.TIMER_DELAY_SEC: "2"}, {m.LITE_TOPIC: "l" * 64}]
GROUPS = ["g", "G" * 248]
KINDS = {"T": "+message.type=LITE", "B": "+queue.type=BatchCQ", "S": "+cleanup.policy=COMPACTION", "L" * 127: "+message.type=PRIORITY"}
TOPICS = [*KINDS, *(prefix + GROUPS[1] for prefix in (m.RETRY_PREFIX, m.DLQ_PREFIX))]
SYSTEM = [m.SCHEDULE_TOPIC, m.TIMER_TOPIC, m.HALF_TOPIC, m.OP_HALF_TOPIC, m.REVIVE_TOPIC_PREFIX + "C"]


class Stranger:
    """Each of `STEPS` makes a few requests with extreme values, and ignores refusals."""

    def __init__(self, lab: BrokerRig, client: Client, random: Random) -> None:
        self.lab, self.client, self.random, self.any = lab, client, random, random.choice

    def often(self, usual: Any, others: list[Any]) -> Any:
        return usual if self.random.random() < 0.7 else self.any(others)

    def properties(self, way: dict[str, str]) -> bytes:
        own = {m.UNIQ_KEY: str(self.random.random()), m.KEYS: "k"} | way
        return m.encode_properties(own | {self.any(NAMES): self.any(TEXTS) for _ in range(self.any([0, 1, 1, 3]))})

    async def send(self) -> None:
        """A message with filled properties gets shorter until the broker accepts it."""
        topic, batch, filler = self.any(TOPICS), self.often(False, [True]), self.often(b"", [b"x", b"\1", b"\xff"])
        own, name = self.properties({} if batch else self.any(WAYS)), self.any([b"x", b"UNIQ_KEY", b"KEYS"])
        header = {"sys_flag": self.often(0, [*INT32, 4, 8, 0x7F, -0x81]), "reconsume_times": self.often(0, INT32), "batch": batch}
        header |= {"queue_id": self.often(0, INT32), "flag": self.any(INT32), "born_timestamp": self.any(INT64)}
        body = b"x" * self.often(1, [BODY_MAX // 8 if batch else BODY_MAX])
        for room in (0, 45, 80, 120, 300, 500, 16_700) if filler else (0,):
            text = own + (name + b"\1" + filler * (m.PROPERTIES_BYTES_MAX - len(own) - len(name) - 2 - room) if filler else b"")
            if batch:
                sent = await self.client.send(topic, encode_batch([(-1, body, text)]), self.properties({}).decode(), **header)
            else:
                sent = await self.client.send(topic, body, text.decode(errors="ignore"), **header)
            if not sent.code:
                break
        if "recallHandle" in sent.ext and self.any([False, True]):
            await recall(self.client, sent.ext["recallHandle"], topic)
        elif "transactionId" in sent.ext and self.any([False, True]):
            await end(self.client, sent, topic=topic)

    async def recall(self) -> None:
        topic, out_ms = self.any(TOPICS + SYSTEM), self.often(self.lab.broker.now_ms() + 1500, INT64)
        await recall(self.client, RecallHandle(topic, "b", out_ms, self.any(["", " ", "k" * 2000])).encode(), topic)

    async def pop(self) -> None:
        group, topic, attempt = self.any(GROUPS), self.often(self.any(TOPICS), SYSTEM), self.any(["\0" * 128, "😀" * 128, ""])
        wish = {"invisibleTime": self.often(0, [*INT64, 259_200_000]), "order": self.often("false", ["true"]), "attemptId": attempt}
        answer = await popping.ask(self.client, consumerGroup=group, topic=topic, **wish)
        for one in list(decode_records(answer.body))[:3]:
            handle = f"0 {self.often(answer.ext['popTime'], INT64)} {self.any(INT64)} {self.any([999, *INT64])} 0 b 0 0"
            fields = {"consumerGroup": group, "group": group, "topic": topic, "queueId": one.queue_id, "extraInfo": handle}
            fields |= {"invisibleTime": self.any(INT64), "suspend": self.any(["true", "false"]), "delayLevel": self.often(0, INT32)}
            code = self.any([Code.ACK_MESSAGE, Code.CHANGE_MESSAGE_INVISIBLETIME, Code.CONSUMER_SEND_MSG_BACK])
            offset = one.phy_offset if code == Code.CONSUMER_SEND_MSG_BACK else one.queue_offset
            await popping.ask(self.client, code, offset=self.often(offset, INT64), maxReconsumeTimes=self.any(INT32), **fields)

    async def pop_lite(self) -> None:
        option = {"type": self.any(["OFFSET", "TAIL_N", "TIMESTAMP"]), "value": self.any(INT64)}
        await lite.control(self.client, "l" * 64, action="PARTIAL_ADD", offsetOption=option)
        await lite.ask(self.client, invisibleTime=self.often(0, INT64))

    async def move(self) -> None:
        group, code = self.any(GROUPS), self.any([Code.UPDATE_CONSUMER_OFFSET, Code.INVOKE_BROKER_TO_RESET_OFFSET])
        numbers = {name: self.any(INT64) for name in ("commitOffset", "offset", "timestamp")} | {"queueId": self.often(0, INT32)}
        await popping.ask(self.client, code, consumerGroup=group, group=group, topic=self.any(TOPICS), isForce="true", **numbers)

    async def configure(self) -> None:
        growth = {name: self.often(700, INT64) for name in ("initial", "multiplier", "max")}
        group = {"groupName": self.any(GROUPS), "retryMaxTimes": self.often(0, INT32), "retryQueueNums": self.often(1, [*INT32, 1025])}
        group |= {"groupRetryPolicy": {"type": "EXPONENTIAL", "exponentialRetryPolicy": growth}}
        group |= {"subscriptionDataSet": [self.any(INT64) ** 3]}
        await self.client.ask(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, json.dumps(group).encode())
        counts = {name: self.often(2, [*INT32, 1025]) for name in ("readQueueNums", "writeQueueNums")}
        shape = {"defaultTopic": "TBW102", "perm": 6, "topicFilterType": "MULTI_TAG", "order": "false", "topicSysFlag": self.any(INT32)}
        await popping.ask(self.client, Code.UPDATE_AND_CREATE_TOPIC, topic=self.any(TOPICS), **counts, **shape)

    async def wait(self) -> None:
        self.lab.broker.opened.timers.roll(self.often(0, [self.lab.broker.store.max_phy]))
        await trio.sleep(0.7)

    STEPS = (*[send] * 8, *[pop] * 4, recall, pop_lite, move, configure, wait)


@pytest.mark.slow
@pytest.mark.parametrize("number", range(16))
async def test_a_broker_bears_what_it_accepts(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, number: int) -> None:
    world, random = World(number), Random(number)
    config = CONFIG | {"append_topic_for_timer_delete_key": bool(number % 2), "duplicate_window_keys": 1000 * (number % 3 == 0)}
    for start in range(3):
        async with running(world, **config) as lab:
            client = await lab.client()
            await client.heartbeat("", producer="p")
            for topic, attributes in KINDS.items():
                await create(client, attributes, topic)
            await lite.create_group(client)
            stranger = Stranger(lab, client, random)
            for step in random.choices(Stranger.STEPS, k=100 if start < 2 else 0):
                await step(stranger)
            await trio.sleep(random.choice([0, 15]) if start < 2 else 40)
            if start == 2:  # retention begins a compaction
                await lab.broker.opened.store_service.cleaner.clean(lab.broker.now_ms(), at_once=True)
                await trio.sleep(2)
            assert (await client.send("Ordinary", b"%d" % start)).code == 0
            assert bodies(await client.pull("Ordinary", start, consumer_group="ordinary")) == [b"%d" % start]
            if random.choice([False, True]):
                await trio.sleep(1)
                world.host("broker").crash("kill")
    assert not [record.getMessage()[:300] for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("kind", ["SimpleCQ", "BatchCQ"])
@pytest.mark.parametrize("value", [b"\xff" * 11_000, b"x" * (m.PROPERTIES_BYTES_MAX - 2), bytes(600)], ids=["no UTF-8", "no end", "zeros"])
async def test_a_batch_takes_no_message_that_cannot_be_copied(autojump_clock: MockClock, kind: str, value: bytes) -> None:
    async with running() as lab:
        await create(client := await lab.client(), f"+queue.type={kind}")
        sent = await client.send("T", encode_batch([(0, b"x", b"x\1" + value)]), {m.UNIQ_KEY: "b"}, batch=True)
        assert sent.code == ResponseCode.MESSAGE_ILLEGAL
