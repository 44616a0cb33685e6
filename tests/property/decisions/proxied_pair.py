"""A `RelaySession` before a real pair. The brokers have no window, so only the marks keep a repeated send from being stored twice.

Hypothesis moves the bytes. So a send may be stored without an answer, and may reach its broker after its own repeat.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from property.decisions.broker_pair import BrokerPair
from property.decisions.recorded_link import RecordedLink
from property.machine import SEEDS
from simulated.broker.produce.marking import many, one
from simulated.broker.timed import messages
from trmq.broker.features.dedup.first_copies import BLOCK_BYTES, DECODED_A_STEP, IDLE_S
from trmq.message import encode_host
from trmq_specs.history import History
from trmq_specs.proxy import QueueRead

SHAPES = ["one", "one", "the same again", "the same again", "a batch", "a batch without keys"]
WRITES = st.lists(st.sampled_from(SHAPES), min_size=1, max_size=4)
"""A program may send one message twice in a millisecond. Go's batches have no UNIQ_KEY."""
FAULTS = st.sampled_from(["reset", "reset", "late bytes", "restart", "promotion"])
ROUND_S = 0.02


class ProxiedPair(BrokerPair):
    ALWAYS = {}
    IN_THE_END = {
        "A quick failover fails no send": ("P-PXY-5", "P-PXY-10"),
        "A send is stored once, and two equal sends twice": ("P-PXY-6",),
        "Sends keep their order": ("P-PXY-7",),
    }
    CLAUSES = ("P-PXY-5", "P-PXY-6", "P-PXY-7", "P-PXY-9", "P-PXY-10", "P-PXY-11")

    @initialize(seed=SEEDS, has_slave=st.booleans(), uses_kernel=st.booleans(), file_bytes=st.sampled_from([1 << 16, 2 * BLOCK_BYTES]))
    def start(self, seed, has_slave, uses_kernel, file_bytes):
        self.open(seed, has_slave=has_slave, mapped_file_size_commit_log=file_bytes)
        self.filler_bytes, self.ids, self.last = min(file_bytes, BLOCK_BYTES) * 2 // 5, count(), None
        self.link = RecordedLink([], language="JAVA", uses_kernel=uses_kernel, now=trio.current_time())
        self.run(self.dial, False)
        self.write(["one"])
        self.run(self.exchange)

    def history(self):
        return History(tuple(self.link.events))

    @rule(
        idle_s=st.sampled_from([0, 0, 0, 2, 6, 6, 2 * IDLE_S + 1]),
        answered=st.one_of(st.just([]), WRITES),
        stored=st.lists(st.sampled_from([*SHAPES * 5, "a large batch"]), max_size=4),
        unsent=st.one_of(st.just([]), WRITES),
        others=st.sampled_from([0, 0, 1, 3, 6]),
        fault=FAULTS,
        pause_s=st.sampled_from([0, 0.3, 1]),
        then=st.sampled_from([None, "reset", "promotion"]),
    )
    def lose_answers(self, idle_s, answered, stored, unsent, others, fault, pause_s, then):
        """The broker has some sends, lacks the next ones, and stores those of `others`. `then` also loses the answers to the repeats."""

        async def lose():
            await self.catch_up()
            await trio.sleep(idle_s)
            self.write(answered)
            await self.exchange()
            self.write(stored)
            await self.pass_on()
            self.write(unsent)
            await self.fill(others, pause_s)
            await self.fail_over(fault)
            if then:
                await self.pass_on()
                await self.fail_over("reset" if fault == "promotion" else then)
            await self.exchange()

        self.run(lose)

    async def recover(self):
        await self.exchange()
        self.link.end(was_served=True)
        self.link.events.append(QueueRead(0, tuple(stored.body.decode() for stored in messages(self.broker))))

    # --- helpers

    def write(self, shapes):
        link = self.link
        link.run_until(trio.current_time())
        for shape in shapes:
            if shape != "the same again":
                self.last = self.new_send(shape)
            ids, (code, header, body) = self.last
            link.from_client(link.request("send", code, header, body, ids=ids)[1])

    def new_send(self, shape):
        if shape == "a large batch" and self.broker.store.log.segment_size < BLOCK_BYTES:
            shape = "a batch"  # a large one would not fit into a file
        ids = [f"m{next(self.ids)}" for _ in range({"one": 1, "a large batch": DECODED_A_STEP + 2}.get(shape, 2))]
        if shape == "one":
            return ids, one(ids[0], born_timestamp=self.lab.world.host("client").wall_ms() // 1000)
        return (["x", "x"], many("", "", KEYS=ids[0])) if shape == "a batch without keys" else (ids, many(*ids))

    async def fill(self, count, seconds):
        """Other producers move the log's end into further files and blocks."""
        client = await self.connect("other") if count else None
        for _ in range(count):
            await client.send("Other", bytes(self.filler_bytes))
            await trio.sleep(seconds / count)
        await trio.sleep(0 if count else seconds)

    async def dial(self, has_returned):
        self.stream = await self.lab.nodes.dial(f"broker-{self.master}", self.broker.address[1], "proxy")
        self.link.run_until(trio.current_time())
        self.link.connect(origin=encode_host(self.lab.world.host("proxy").ends(self.stream)[0]).hex(), has_returned=has_returned)

    async def pass_on(self):
        await self.stream.send_all(self.link.take_for_broker())
        await trio.sleep(ROUND_S)

    async def exchange(self):
        """Move bytes both ways, until each send has its answer."""
        await self.pass_on()
        with trio.move_on_after(1):
            while self.link.session.awaits_answers:
                data = await self.stream.receive_some()
                assert data, "the broker has closed the connection"
                self.link.run_until(trio.current_time())
                self.link.from_broker(data)
        await trio.sleep(ROUND_S)
        self.link.run_until(trio.current_time())
        self.link.settle()

    async def fail_over(self, fault):
        former, master, unsent = self.stream, self.master, self.link.take_for_broker()
        self.link.run_until(trio.current_time())
        self.link.disconnect()
        if fault == "promotion":
            await self.catch_up()
            await self.replace_master("kill")
        elif fault == "restart":
            await self.restart(self.master, "kill")
        elif fault == "reset":
            self.lab.world.host("proxy").reset(former)
        await self.dial(self.master == master)
        if fault == "late bytes":
            await self.pass_on()
            with suppress(trio.BrokenResourceError):
                await former.send_all(unsent)
            await trio.sleep(ROUND_S)
