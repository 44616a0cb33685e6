"""Timers and recalls at one broker or a pair, while they are rolled, clocks are set, and masters lose the end of their logs.

A producer's answer counts once its record is flushed and copied. So a lost tail has deliveries, rolled copies and progress records, which
the next master must make again.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from dataclasses import replace
from itertools import count

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.broker_pair import FILE_BYTES, BrokerPair
from property.decisions.feature_limits import TIMER_LIMITS, limited
from property.machine import SEEDS
from simulated.broker.harness import numbers
from simulated.broker.timed import recall
from trmq.broker.features.timers.worker import BATCH_MAX, OWED_RETRY_S
from trmq.common.record import decode_records
from trmq.errors import ConnectionLost
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PULL_SUSPEND
from trmq.wire.waiting import WaitingCounts
from trmq_lab.testbed.nodes import until
from trmq_specs.features.timer import RecallAccepted, RecallSent, TimerAccepted, TimerConsumed, TimersCounted, TimerSent, TimersSettled
from trmq_specs.history import FaultBegan, FaultEnded, History

HOUR_MS = 3_600_000
DELAYS_S = st.sampled_from([0.3, 1.7, 2.4, 4.0, 4.1, 9.2, 16.3, 30.0])
FATES = st.sampled_from(["stays", "stays", "names a date", "is recalled", "is recalled and sent again", "has a twin"])
"""A twin has the same key and time, and another body."""
PAUSES_S = st.sampled_from([0, 0.05, 0.9, 2.5, 6])
FIRST_TIMERS = st.permutations([(16.0, "is recalled"), (0.3, "stays"), (9.2, "stays"), (16.0, "names a date")])
"""Each kind can be the first record of the timer queue."""
NEXT_SLOT_S = 1.1
"""A recall also cancels a new message with its key that is due in the same second."""
LATE_S, HELD_UP_S = 3, 200
"""How long the end waits for a timer: as a rule, and after a reboot, a wrong clock or a failed write."""


class Timers(BrokerPair):
    ALWAYS = {"No timer is early": ("P-TMR-1",)}
    IN_THE_END = {
        "Without a fault, a timer is on time": ("P-TMR-2",),
        "No timer is lost": ("P-TMR-3",),
        "A recalled timer does not come": ("P-TMR-4",),
        "A new master repeats at most one batch": ("P-TMR-5",),
        "The master counts the pending timers": ("P-TMR-6",),
    }
    CLAUSES = ("P-TMR-1", "P-TMR-2", "P-TMR-3", "P-TMR-4", "P-TMR-5", "P-TMR-6")

    @initialize(
        seed=SEEDS,
        has_slave=st.sampled_from([True, True, False]),
        skew_ms=st.sampled_from([-HOUR_MS, HOUR_MS, -7000]),
        first_timers=FIRST_TIMERS,
        has_tiny_limits=st.booleans(),
        flush=st.sampled_from(["ASYNC_FLUSH", "ASYNC_FLUSH", "SYNC_FLUSH"]),
    )
    def start(self, seed, has_slave, skew_ms, first_timers, has_tiny_limits=False, flush="ASYNC_FLUSH"):
        """`skew_ms` is the error of a wrong clock."""
        self.begin(seed, has_slave, skew_ms, has_tiny_limits, flush_disk_type=flush)
        self.send(first_timers, 0.9)

    def begin(self, seed, has_slave, skew_ms, has_tiny_limits, **config):
        self.open(seed, has_slave=has_slave, mapped_file_size_commit_log=FILE_BYTES, flush_interval_commit_log=60_000, **config)
        self._trio.stack.enter_context(limited(TIMER_LIMITS if has_tiny_limits else {}))
        self.clocks_were_right = True
        self.skew_ms, self.wrong, self.time_is_sure, self.all_were_wrong = skew_ms, set(), True, False
        self.numbers, self.term, self.last_due = count(), 0, 0.0
        self.handles, self.owed, self.seen, self.disturbed, self.copies = {}, {}, set(), set(), {}
        self.run(self.begin_term)
        self.run(self.client.send, "T", b"")
        self.run(self.secure)

    # --- the application

    @rule(timers=st.lists(st.tuples(DELAYS_S, FATES), min_size=1, max_size=4), pause_s=PAUSES_S)
    def send(self, timers, pause_s):
        for delay_s, fate in timers:
            self.run(self.send_one, delay_s, fate)
        self.run(trio.sleep, pause_s)
        self.run(self.count_the_pending)

    @precondition(lambda self: len(self.owed) < BATCH_MAX // 4)
    @rule(delay_s=DELAYS_S, shape=st.sampled_from([(BATCH_MAX + 2, 0), (8, 40_000)]))
    def send_more_than_a_batch(self, delay_s, shape):
        many, size = shape

        async def send_at_once():
            async with trio.open_nursery() as nursery:
                for _ in range(many):
                    nursery.start_soon(self.store, delay_s, "", size, self.skew_ms < 0)
            await self.secure()

        self.run(send_at_once)

    @precondition(lambda self: self.handles)
    @rule(which=st.integers(0, 7))
    def recall_one(self, which):
        """It may be too late."""
        self.run(self.recall, list(self.handles)[-1 - which % len(self.handles)])

    # --- the master

    @rule(share=st.sampled_from([1, 0.5]), pause_s=PAUSES_S)
    def roll(self, share, pause_s):
        self.broker.opened.timers.roll(int(self.broker.store.max_phy * share))
        self.run(trio.sleep, pause_s)
        self.run(self.count_the_pending)

    @rule()
    def delete_the_old_files(self):
        """The disk fills up, so retention takes the files that have the timers."""

        async def fill():
            broker, disk = self.broker, self.host(self.master).disk
            self.disturb()
            end = broker.store.max_phy
            for _ in range(3):
                await self.client.send("Other", bytes(FILE_BYTES * 2 // 3))
            await self.secure()
            for _ in range(4):
                if broker.store.min_phy < end:
                    disk.capacity = disk.used * 100 // 88
                    await broker.opened.store_service.cleaner.expire()
                    disk.capacity = None
                    await trio.sleep(0.3)
            await broker.opened.store_service.cleaner.expire()
            await self.secure()

        self.run(fill)

    # --- faults

    @rule(
        how=st.sampled_from(["kill", "power", "close"]),
        kept=st.sampled_from(["none", None]),
        tail_s=PAUSES_S,
        rolls=st.booleans(),
        comes_back=st.booleans(),
    )
    def lose_the_master(self, how, kept, tail_s, rolls, comes_back):
        """For `tail_s` the master works alone, and no consumer sees it."""
        if how == "power" and (self.wrong or self.all_were_wrong):
            how = "kill"  # nothing is promised about the time after such a reboot
        self.time_is_sure &= how != "power"

        async def lose():
            self.end_term()
            await self.begin_a_tail()
            if rolls:
                self.broker.opened.timers.roll(self.broker.store.max_phy)
            await trio.sleep(tail_s)
            await (self.restart(self.master, how) if comes_back and how != "power" else self.replace_master(how, kept))
            await self.begin_term()

        self.run(lose)

    @rule(large=st.sampled_from([2, 4]), seconds=st.sampled_from([1, 12]), then_dies=st.booleans())
    def run_out_of_files(self, large, seconds, then_dies):
        """Large timers become due, and the master cannot make the next file of its log."""

        async def run_out():
            for _ in range(large):
                await self.store(0.9, size=FILE_BYTES * 2 // 3)
            await self.secure()
            disk = self.host(self.master).disk
            self.disturb()
            disk.fail("create", errno.ENOSPC, path="commitlog/*", times=1000)
            await trio.sleep(seconds)
            disk.stop_failing()
            self.time_is_sure = False
            await trio.sleep(0 if then_dies else OWED_RETRY_S + 1)

        self.run(run_out)
        if then_dies:
            self.lose_the_master("kill", None, 0, rolls=False, comes_back=False)

    @rule(everywhere=st.sampled_from([True, True, False]), pause_s=st.sampled_from([0.05, 3, 7]), then_rolls=st.booleans())
    def set_clocks(self, everywhere, pause_s, then_rolls):
        """Make the clocks wrong, or right again. If all agree, the master corrects the group's clock, and a new era begins."""
        self.run(self.catch_up)
        self.make_wrong(set() if self.wrong else set(self.nodes if everywhere else self.nodes[-1:]))
        self.run(trio.sleep, pause_s)
        if then_rolls:
            self.roll(1, 0.05)

    def make_wrong(self, nodes):
        for node in sorted(nodes ^ self.wrong):
            self.host(node).clock.skew_ms = self.skew_ms if node in nodes else 0
            self.events.append((FaultBegan if node in nodes else FaultEnded)(node, "jump", trio.current_time()))
            self.time_is_sure = False
            self.disturb()
        self.wrong = nodes
        self.clocks_were_right &= not nodes
        self.all_were_wrong |= len(nodes) == len(self.nodes)

    async def recover(self):
        await self.catch_up()
        self.make_wrong(set())
        await trio.sleep_until(self.last_due + 1)
        await until(lambda: self.owed.keys() <= self.seen, LATE_S if self.time_is_sure else HELD_UP_S)
        await trio.sleep(LATE_S)
        self.events.append(TimersSettled(tuple(self.copies.values()), self.term))

    def history(self):
        """Only now is it known which timers have met no fault."""
        calm = self.owed.keys() - self.disturbed
        return History(tuple(replace(one, calm=True) if type(one) is TimerSent and one.id in calm else one for one in self.events))

    async def count_the_pending(self):
        answer = await self.client.ask(RequestCode.TRMQ_COUNT_WAITING)
        if self.clocks_were_right and not answer.code and not (counts := decode_body(answer.body, WaitingCounts)).uncounted:
            self.events.append(TimersCounted(counts.timers.get("T", 0), trio.current_time()))

    # --- the producer

    async def send_one(self, delay_s, fate):
        # A date follows the group's clock, so one that is set ahead would bring it early.
        id = await self.store(delay_s, is_date=fate == "names a date" and self.skew_ms < 0)
        if id and fate == "has a twin":
            await self.store(delay_s, key=id)
            del self.handles[id]  # its recall would cancel both
        await self.secure()
        if id and fate.startswith("is recalled") and await self.recall(id) and fate.endswith("sent again"):
            await self.store(delay_s + NEXT_SLOT_S, key=id)
            await self.secure()

    async def store(self, delay_s, key="", size=0, is_date=False):
        """Returns the id of an accepted timer. Each `store` must be followed by `secure`."""
        id, delay_ms, due = f"t{next(self.numbers)}", round(delay_s * 1000), trio.current_time() + delay_s
        when = {"TIMER_DELIVER_MS": self.lab.world.host("client").wall_ms() + delay_ms} if is_date else {"TIMER_DELAY_MS": delay_ms}
        self.events.append(TimerSent(id, due, self.term, calm=False))
        answer = await self.client.send("T", id.encode().ljust(size), {"UNIQ_KEY": key or id} | {k: str(v) for k, v in when.items()})
        if answer.code:
            return None
        self.events.append(TimerAccepted(id, trio.current_time()))
        self.owed[id], self.last_due = due, max(self.last_due, due)
        if not self.time_is_sure:
            self.disturbed.add(id)
        if not key and "recallHandle" in answer.ext:
            self.handles[id] = answer.ext["recallHandle"]
        return id

    async def recall(self, id):
        """A refused recall leaves the timer owed."""
        if (await recall(self.client, self.handles.pop(id))).code:
            return False
        self.events += [RecallSent(id), RecallAccepted(id)]
        del self.owed[id]
        await self.secure()
        return True

    # --- the consumer

    async def begin_term(self):
        self.term += 1
        self.client, self.consuming = await self.connect(), trio.CancelScope()
        self.lab.nursery.start_soon(self.consume, await self.connect("consumer"), self.consuming)

    def end_term(self):
        self.consuming.cancel()
        self.disturb()

    def disturb(self):
        """The waiting timers may be late."""
        self.disturbed.update(self.owed.keys() - self.seen)

    async def consume(self, client, scope):
        """It reads each term from the start, because a new master may give offsets out again."""
        offset = 0
        with scope, suppress(ConnectionLost):
            while True:
                answer = await client.pull("T", offset, sys_flag=PULL_SUBSCRIPTION | PULL_SUSPEND, max_msg_nums=1000)
                if "nextBeginOffset" not in answer.ext:
                    await trio.sleep(0.05)
                    continue
                _, offset, _, end = numbers(answer)
                self.copies = {at: copy for at, copy in self.copies.items() if at < end}
                for message in decode_records(answer.body):
                    if id := message.body.decode().strip():
                        self.copies[message.queue_offset] = id, message.store_ms
                        self.seen.add(id)
                        self.events.append(TimerConsumed(id, trio.current_time(), self.term))
