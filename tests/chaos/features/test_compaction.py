"""Under random faults and steady retention, a reader from the beginning gets the newest acknowledged value of each key."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
import trio

import trmq
from trmq.broker.features.compaction.service import Compaction
from trmq.broker.features.compaction.snapshots import Snapshots
from trmq.common.record import decode_records
from trmq.log.durability.cleaner import Cleaner
from trmq.message import KEYS, encode_properties
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.admin import CreateTopic
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PullMessage
from trmq.wire.headers.send import SendMessageV2
from trmq_lab.features.plan import draw
from trmq_lab.features.play import Feature, Run, play
from trmq_lab.testbed.nodes import root, until
from trmq_lab.testbed.settings import SEGMENT
from trmq_specs import elections

pytestmark = pytest.mark.slow

TOPIC, BUSY, IDLE = "State", 0, 1
CONFIG = {"file_reserved_time": 0, "delete_when": ";".join(f"{hour:02}" for hour in range(24)), "clean_resource_interval": 300}


class Story:
    """Queue `IDLE` gets its messages at the start, so a new broker later finds none of its records in the log."""

    def __init__(self) -> None:
        self.horizon = 0
        """All brokers have had the log up to here. Retention stays below it, as it does if no outage lasts for `fileReservedTime`."""
        self.acked: dict[tuple[int, str], tuple[int, int]] = {}
        """(queue, key) -> offset and value of its last acknowledged message."""
        self.seen: Counter[str] = Counter()
        self.values = count()

    async def tell(self, run: Run) -> None:
        self.run, servers = run, run.servers
        await run.ask(
            RequestCode.UPDATE_AND_CREATE_TOPIC,
            CreateTopic(TOPIC, "TBW102", 2, 2, 6, "SINGLE_TAG", False, attributes="+cleanup.policy=COMPACTION"),
        )
        await trio.sleep(1)
        for key in "abab":
            await self.send(IDLE, key)
        run.nursery.start_soon(self.follow_the_logs)
        run.nursery.start_soon(self.produce)
        run.nursery.start_soon(self.read_again_and_again)
        assert await until(lambda: all(one.store.min_phy for one in servers.serving.values()), 60)
        await run.strike()
        if len(servers.brokers) > 1:
            await self.promote_a_new_broker()
        given_up_at = trio.current_time() + 600
        while (IDLE, "c") not in self.acked:  # the first attempt may use a connection to a process that has crashed since
            assert trio.current_time() < given_up_at, "the master acknowledges no message"
            await self.send(IDLE, "c")
            await trio.sleep(0.5)
        for name in servers.brokers:
            while not await self.read(name, BUSY) or not await self.read(name, IDLE):
                assert trio.current_time() < given_up_at, f"{name} never serves all that was acknowledged"
                await trio.sleep(0.5)
        await self.read_with_the_client()

    async def follow_the_logs(self) -> None:
        servers = self.run.servers
        while True:
            await trio.sleep(0.1)
            if servers._connected():
                self.horizon = max(self.horizon, min(min(one.store.flushed, one.store.confirm) for one in servers.serving.values()) - 300)

    async def send(self, queue_id: int, key: str) -> None:
        value = next(self.values)
        header = SendMessageV2("p", TOPIC, "TBW102", 2, queue_id, 0, 1, 0, properties=encode_properties({KEYS: key}).decode())
        answer = await self.run.ask(RequestCode.SEND_MESSAGE_V2, header, b"%d" % value)
        if answer is not None and answer.code == ResponseCode.SUCCESS:
            offset = int(answer.ext["queueOffset"])
            assert all(offset > known for (queue, _), (known, _) in self.acked.items() if queue == queue_id), "an offset was used again"
            self.acked[queue_id, key] = offset, value

    async def produce(self) -> None:
        while self.run.striking:
            await self.send(BUSY, f"k{min(9, int(self.run.rng.expovariate(0.6)))}")
            await trio.sleep(self.run.rng.random() * 0.1)

    async def read_again_and_again(self) -> None:
        while self.run.striking:
            await trio.sleep(self.run.rng.random())
            await self.read(self.run.rng.choice(self.run.servers.brokers), self.run.rng.choice((BUSY, BUSY, IDLE)))

    async def read(self, name: str, queue_id: int) -> bool:
        """Read one broker from offset 0, and judge what it has passed. Returns whether that was all that was acknowledged."""
        rng, acked, offset, got = self.run.rng, dict(self.acked), 0, dict[str, tuple[int, int]]()
        while True:
            header = PullMessage(
                "g", TOPIC, queue_id, offset, rng.choice((2, 32)), PULL_SUBSCRIPTION, 0, 0, sub_version=0, subscription="*"
            )
            answer = await self.run.clients.ask(name, RequestCode.PULL_MESSAGE, header)
            if answer is None or answer.code not in (ResponseCode.SUCCESS, ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_OFFSET_MOVED):
                return False
            for message in decode_records(answer.body):
                assert (message.topic, message.queue_id) == (TOPIC, queue_id)
                assert message.queue_offset >= offset
                self.seen["a hole"] += message.queue_offset > offset
                got[message.properties[KEYS]], offset = (message.queue_offset, int(message.body)), message.queue_offset + 1
            moved_back = int(answer.ext["nextBeginOffset"]) < offset
            offset = int(answer.ext["nextBeginOffset"])
            if moved_back:
                return False
            if answer.code == ResponseCode.PULL_NOT_FOUND:
                break
        passed = {key: newest for (queue, key), newest in acked.items() if queue == queue_id and newest[0] < offset}
        for key, newest in passed.items():
            found = got.get(key, (-1, -1))  # a later send may be stored without an answer
            assert found == newest or (found[0] > newest[0] and found[1] > newest[1]), f"{name} has {found} for {key}, not {newest}"
        self.seen["a judged value"] += len(passed)
        return len(passed) == sum(queue == queue_id for queue, _ in acked)

    async def promote_a_new_broker(self) -> None:
        servers, faults = self.run.servers, self.run.faults
        new = next(name for name in servers.brokers if name not in servers.masters())
        servers.crash(new, "disk", 1.0)
        assert await servers.whole(120)
        assert servers.serving[new].store.min_phy >= SEGMENT
        while servers.masters() != [new]:
            await faults.strike("transfer", new, 0) if self.run.plan.manual else await faults.transfer(new)
            await trio.sleep(3)
            assert await servers.whole(120)
        self.seen["a new broker as the master"] += 1

    async def read_with_the_client(self) -> None:
        mq, got = await self.run.connect(), dict[tuple[int, str], int]()
        with trio.move_on_after(60):
            async with mq.reader(TOPIC) as reader:
                while any(got.get(key, -1) < offset for key, (offset, _) in self.acked.items()):
                    with suppress(trmq.TrmqError):
                        got |= {(one.queue.queue_id, one.keys[0]): one.offset for one in await reader.getmany(timeout=1)}
                return
        raise AssertionError(f"the client got {got}, not {self.acked}")


def tell(seed: int, patch: pytest.MonkeyPatch) -> Counter[str]:
    story, unneeded = Story(), Cleaner._unneeded

    async def below_the_horizon(cleaner: Cleaner) -> int:
        return min(await unneeded(cleaner), sum(segment.end <= story.horizon for segment in cleaner._store.log.segments))

    with patch.context() as inner:
        inner.setattr(Cleaner, "_unneeded", below_the_horizon)
        try:
            played = play(Feature(story.tell, elections, CONFIG), draw(seed))
        except BaseExceptionGroup as errors:
            raise AssertionError(f"{draw(seed)}: {root(errors)!r}") from errors
    assert played.failures == [], draw(seed)
    return story.seen + played.sometimes


def test_the_newest_value_of_each_key_survives(profile: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: Counter[str] = Counter()
    for one in range(seed, seed + 100) if profile == "long" else range(4):
        seen += tell(one, monkeypatch)
    assert all(seen[name] for name in ("a hole", "a judged value", "a new broker as the master"))


async def keeps_nothing(self: Compaction, wanted: int) -> int:
    self.renew_below(wanted)
    return wanted


@pytest.mark.parametrize(
    ("owner", "name", "bug", "story"), [(Compaction, "kept_from", keeps_nothing, 0), (Snapshots, "_continue_queue", lambda *_: None, 5)]
)
def test_a_seeded_bug_is_noticed(owner: type, name: str, bug: Any, story: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match=r"an offset was used again|, not \("):
        tell(story, monkeypatch)
