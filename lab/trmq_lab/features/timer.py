"""Timer messages and recalls under faults. The masters also roll their timers, as they do before a log file expires.

Some recalled messages are sent again under their key, which the window for duplicates must have forgotten.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import count

import trio

from trmq.common.record import decode_records
from trmq.message import encode_properties
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import PullMessage
from trmq.wire.headers.send import RecallMessage, SendMessageV2
from trmq_lab.features.play import Feature, Run
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.servers import Servers
from trmq_specs.features import timer

TOPIC = "Later"
DELAYS_S = (0.05, 0.7, 2.5, 6.0, 15.0)
LATER_S = 1.1
"""A recall also cancels a new message with its key that is due in the same second."""
HELD_UP_S = 62.0
"""A timer may wait a minute longer if it was stored under a wrong clock."""
SUBSCRIPTION = 4
HOLD = 2


class Story:
    """The timers of one broker group."""

    def __init__(self, run: Run, servers: Servers, ids: Iterator[int]) -> None:
        self.run = run
        self.servers = servers
        self.ids = ids
        self.ask = partial(run.ask, group=servers.name)
        self.owed: set[str] = set()
        self.seen: set[str] = set()
        self.terms: list[object] = []
        self.copies: list[tuple[str, int]] = []

    def term(self) -> int:
        """A number for the master's present round, -1 without a master."""
        servers = self.servers
        if not (masters := servers.masters()):
            return -1
        if (mark := servers.serving[masters[0]].round.replication) not in self.terms:
            self.terms.append(mark)
        return self.terms.index(mark)

    async def produce(self) -> None:
        run = self.run
        while run.striking:
            run.nursery.start_soon(self.send, run.rng.choice(DELAYS_S), run.rng.random() < 0.3)
            await run.pace(run.rng.expovariate(4))
            if run.rng.random() < 0.05:
                for name in self.servers.masters():
                    broker = self.servers.serving[name]
                    broker.opened.timers.roll(run.rng.randrange(broker.store.max_phy + 1))

    async def send(self, delay_s: float, recalled: bool, calm: bool = False, key: str = "") -> None:
        """The born time numbers the sends, because the window compares everything else."""
        run = self.run
        number = next(self.ids)
        id = f"t{number}"
        key = key or id
        properties = encode_properties({"TIMER_DELAY_MS": str(int(delay_s * 1000)), "UNIQ_KEY": key}).decode()
        run.note(timer.TimerSent(id, trio.current_time() + delay_s, self.term(), calm))
        answer = await self.ask(
            RequestCode.SEND_MESSAGE_V2, SendMessageV2("p", TOPIC, "TBW102", 1, 0, 0, number, 0, properties), key.encode()
        )
        if answer is None or answer.code != ResponseCode.SUCCESS:
            return
        run.note(timer.TimerAccepted(id, trio.current_time()))
        if not recalled:
            self.owed.add(id)
        else:
            await trio.sleep(delay_s * run.rng.random() ** 2)
            run.note(timer.RecallSent(id))
            answer = await self.ask(RequestCode.RECALL_MESSAGE, RecallMessage(TOPIC, answer.ext["recallHandle"]))
            if answer is not None and answer.code == ResponseCode.SUCCESS:
                run.note(timer.RecallAccepted(id))
                await trio.sleep(LATER_S)
                if run.striking and run.rng.random() < 0.7:
                    run.sometimes["a recalled message was sent again"] += 1
                    await self.send(delay_s, recalled=False, key=id)

    async def pull(self, offset: int) -> list[tuple[str, int]] | None:
        header = PullMessage("later", TOPIC, 0, offset, 32, SUBSCRIPTION | HOLD, 0, 2_000, 0, subscription="*", expression_type="TAG")
        answer = await self.ask(RequestCode.PULL_MESSAGE, header)
        if answer is not None and answer.code == ResponseCode.PULL_OFFSET_MOVED:  # after a switch, a new connection is not trusted
            del self.copies[int(answer.ext["nextBeginOffset"]) :]
        if answer is None or answer.code not in (ResponseCode.SUCCESS, ResponseCode.PULL_NOT_FOUND):
            return None
        return [(f"t{message.born_ms}", message.store_ms) for message in decode_records(answer.body)]

    async def consume(self) -> None:
        """Each term is read from the start, because a manual failover may give offsets out again."""
        term = -1
        seen = self.seen
        while True:
            if term != self.term():
                term = self.term()
                self.copies = []
            found = await self.pull(len(self.copies))
            if found is None:
                await trio.sleep(0.2)
                continue
            self.copies += found
            for id, _ in found:
                if id not in seen:
                    seen.add(id)
                    self.run.note(timer.TimerConsumed(id, trio.current_time(), self.term()))


async def story(run: Run) -> None:
    ids = count()
    groups = [Story(run, servers, ids) for servers in run.groups]
    await run.create_topic(TOPIC)
    for told in groups:
        run.nursery.start_soon(told.produce)
        run.nursery.start_soon(told.consume)
    await run.strike()
    await trio.sleep(max(DELAYS_S) + 1)
    had_wrong_clock = run.faults.struck["jump"] or run.faults.struck["wrong-clock"]
    await until(lambda: all(told.owed <= told.seen for told in groups), 5 + (HELD_UP_S if had_wrong_clock else 0))
    for told in groups:
        for delay_s in DELAYS_S[:3]:
            await told.send(delay_s, recalled=False, calm=True)
    await trio.sleep(DELAYS_S[2] + 1)
    for told in groups:
        run.note(timer.TimersSettled(tuple(told.copies), len(told.terms)))


FEATURE = Feature(story, page=timer, config={"duplicate_window_keys": 10_000}, unused=("P-TMR-6",))
