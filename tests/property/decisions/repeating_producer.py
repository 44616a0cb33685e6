"""trmq's producer before three voters. Its sends to one queue are on their way when the master is lost, and it repeats them."""

from __future__ import annotations

import errno
from contextlib import contextmanager
from itertools import count
from unittest.mock import patch

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

import trmq
from property.machine import SEEDS, SimulatedMachine
from simulated.failover.group import group
from trmq.broker.serving.handlers.produce.marked import MarkedSend
from trmq.client.core import window
from trmq.errors import RemoteProtocolError
from trmq.wire.codes import ResponseCode
from trmq_specs.history import History
from trmq_specs.once import CallCounted, CallEnded, CallMade, CallsListed

QUEUE = trmq.MessageQueue("T", "a", 0)
CALLS = st.lists(st.sampled_from(["one", "one", "the same twice", "a batch"]), max_size=3)
LOSSES = st.sampled_from(["nothing", "the answers", "the answers", "the requests", "the copies"])
"""What the network loses just before the fault."""
FAULTS = st.sampled_from(["kill", "kill", "reset", "power", "stop", "freeze"])
FREEZE_S = 4
LATE_S = 0.5
BURST = 10
SHORT_S = 0.3
"""A timeout that is shorter than an election."""


class RepeatingProducer(SimulatedMachine):
    ALWAYS = {}
    IN_THE_END = {"A repeated send is stored once, and in its place": ("P-ONCE-6",), "One failover fails no send": ("P-ONCE-7",)}
    CLAUSES = ("P-ONCE-6", "P-ONCE-7")

    @initialize(seed=SEEDS, flush=st.sampled_from(["SYNC_FLUSH", "ASYNC_FLUSH"]), sends_max=st.sampled_from([window.SENDS_MAX, 3, 2, 1]))
    def start(self, seed, flush, sends_max=window.SENDS_MAX):
        """Sends beyond `sends_max` wait in the client for their turn."""
        self.events = []
        self.numbers = count()
        self.under_way = 0
        """The sends to `QUEUE` that have not ended."""
        self.errors_elsewhere = {}
        """The error of each call to the topic "Other", or ""."""
        self.has_armed_resets = False
        """A reset that has not struck yet may be a second fault in any later step."""
        self.group = self.boot(seed, group("vote", seed=seed, flush_disk_type=flush))
        self._trio.stack.enter_context(patch.object(window, "SENDS_MAX", sends_max))
        self.run(self.group.master)
        self.mq = self.enter(self.group.lab.connect())
        self.run(self.mq.admin.create_topic, "T", queues=1)
        self.run(self.mq.admin.create_topic, "Other", queues=2)
        self.producer = self.enter(self.mq.producer(group="shop", checker=_is_undecided))
        self.run(self.call_elsewhere, "first")
        self.run(self.call, ["m"], is_one_failover=True)
        self.run(trio.sleep, 0.1)  # the answer to the first heartbeat says that the broker recognises repeats
        self.fail_over(["one"], "the answers", "reset", ["one"], 0, "nothing")

    def history(self):
        return History(tuple(self.events))

    @rule(
        before=CALLS,
        lost=LOSSES,
        fault=FAULTS,
        after=CALLS,
        pause_s=st.sampled_from([0, 0.005, 0.1]),
        then=st.sampled_from(["nothing", "nothing", "nothing", "the answers to the repeats are lost"]),
    )
    def fail_over(self, before, lost, fault, after, pause_s, then):
        """No call waits for the one before. In the end the group is whole again."""

        async def fail_over():
            master = await self.group.master()
            self.has_armed_resets |= then != "nothing"
            is_one_failover = not self.has_armed_resets
            async with trio.open_nursery() as calls:
                self.lose(lost, master)
                await self.begin_calls(calls, before, 0.002, is_one_failover)
                await trio.sleep(0.02)
                calls.start_soon(self.strike, fault, master)
                if then != "nothing":
                    calls.start_soon(self.lose_the_next_answers)
                await self.begin_calls(calls, after, pause_s, is_one_failover)
            await self.make_whole(master)

        self.run(fail_over)

    @rule(fault=st.sampled_from([None, "reset", "kill", "stop"]), pause_s=st.sampled_from([0, 0.0003, 0.05]))
    def send_a_burst(self, fault, pause_s):
        """More calls than a small window takes. Further ones begin while those get their turns."""

        async def burst():
            master = await self.group.master()
            self.group.world.net.delay = lambda source, target, rng: rng.uniform(0, 0.002)  # so several answers come in one read
            async with trio.open_nursery() as calls:
                await self.begin_calls(calls, ["one"] * BURST, 0, not self.has_armed_resets)
                if fault:
                    calls.start_soon(self.strike, fault, master)
                await self.begin_calls(calls, ["one"] * BURST, pause_s, not self.has_armed_resets)
            await self.make_whole(master)

        self.run(burst)

    @rule(before=CALLS, after=CALLS, is_new=st.booleans())
    def overtake_the_first_tries(self, before, after, is_new):
        """The connection ends only for the producer. Its requests are still on their way, and reach the master after their repeats.

        On a new connection, no heartbeat has told the master which client it belongs to.
        """

        async def overtake():
            net = self.group.world.net
            remoting = self.mq._instance.remoting
            address = self.mq._instance.master("T", QUEUE.broker_name)
            conn = await remoting.connection(address, timeout=1)
            if is_new:
                conn.close_soon("it is idle")
                await trio.sleep(0.001)
                conn = await remoting.connection(address, timeout=1)
            usual_delay = net.delay
            async with trio.open_nursery() as calls:
                net.delay = lambda source, target, rng: LATE_S if source == "client" else 0.0
                await self.begin_calls(calls, ["one", *before], 0.002, not self.has_armed_resets)
                net.delay = usual_delay
                conn.close_soon("a firewall has ended it")
                await self.begin_calls(calls, after, 0.002, not self.has_armed_resets)
            await trio.sleep(LATE_S + 0.1)

        self.run(overtake)

    @precondition(lambda self: not self.has_armed_resets)
    @rule()
    def refuse_one_try(self):
        """The master's disk is full for one write. A send that names no queue has further tries, so it does not fail."""

        async def refuse():
            disk = self.group.world.host(f"broker-{await self.group.master()}").disk
            disk.fail("write", errno.ENOSPC, path="commitlog/*")
            await self.call_elsewhere(f"m{next(self.numbers)}")
            await self.group.settled()

        self.run(refuse)

    @precondition(lambda self: not self.has_armed_resets)
    @rule(lost=LOSSES, fault=st.sampled_from(["kill", "reset", "stop"]), commits_late=st.booleans(), refuses_a_repeat=st.booleans())
    def fail_over_other_calls(self, lost, fault, commits_late, refuses_a_repeat):
        """A send to any queue and a commit are under way. The next master may be busy for the first repeat that it finds a record for."""

        async def transact(task_status):
            id = f"m{next(self.numbers)}"
            async with self.producer.transaction("Other", id) as transaction:
                task_status.started()
                await trio.sleep(0.03 if commits_late else 0.01)
                self.errors_elsewhere[id] = "" if await transaction.commit() else "the commit was not confirmed"

        async def fail_over():
            master = await self.group.master()
            async with trio.open_nursery() as calls:
                await calls.start(transact)
                self.lose(lost, master)
                calls.start_soon(self.call_elsewhere, f"m{next(self.numbers)}")
                await trio.sleep(0.02)
                await self.strike(fault, master)
            await self.make_whole(master)

        with _busy_for_repeats(1 if refuses_a_repeat else 0):
            self.run(fail_over)

    @rule(lost=LOSSES, fault=st.sampled_from(["kill", "reset", "nothing"]), loses_repeats=st.booleans(), after=st.integers(1, 2))
    def run_out_of_time(self, lost, fault, loses_repeats, after):
        """Sends with a short timeout meet a master that stays silent, or none. No send waits for the window."""

        async def run_out():
            master = await self.group.master()
            async with trio.open_nursery() as calls:
                self.lose(lost, master)
                calls.start_soon(self.call_in_a_hurry)
                await trio.sleep(0.02)
                if fault != "nothing":
                    await self.strike(fault, master)
                if loses_repeats and fault == "reset":
                    await trio.sleep(0.0001)
                    self.lose("the answers", master)
                for _ in range(after):
                    await trio.sleep(0.01)
                    calls.start_soon(self.call_in_a_hurry)
            await self.make_whole(master)
            await self.call([f"m{next(self.numbers)}"], is_one_failover=False)

        with patch.object(window, "SENDS_MAX", 1000):
            self.run(run_out)

    async def recover(self):
        self.events.append(CallsListed(tuple(await self.read("T"))))
        bodies = await self.read("Other")
        self.events += [CallCounted(id, error, bodies.count(id)) for id, error in self.errors_elsewhere.items()]

    # --- the application

    async def read(self, topic):
        bodies = []
        async with self.mq.reader(topic) as reader:
            while messages := await reader.getmany(timeout=1):
                bodies += [message.body.decode() for message in messages]
        return bodies

    async def call_elsewhere(self, id):
        try:
            await self.producer.send("Other", id)
        except trmq.TrmqError as error:
            self.errors_elsewhere[id] = str(error)
        else:
            self.errors_elsewhere[id] = ""

    async def call_in_a_hurry(self):
        id = f"m{next(self.numbers)}"
        due = trio.current_time() + SHORT_S
        try:
            with self.calling([id]):
                result = await self.producer.send("T", id, queue=QUEUE, timeout=SHORT_S)
        except trmq.SendFailed as error:
            self.events.append(CallEnded(id, None, False, str(error), error.unknown, overtime_s=trio.current_time() - due))
        else:
            self.events.append(CallEnded(id, result.offset, False))

    async def begin_calls(self, nursery, shapes, pause_s, is_one_failover):
        for shape in shapes:
            ids = [f"m{next(self.numbers)}" for _ in range(2 if shape == "a batch" else 1)]
            message = self.producer.prepare("T", ids[0])
            for _ in range(2 if shape == "the same twice" else 1):
                nursery.start_soon(self.call, ids, is_one_failover, message)
                await trio.sleep(max(pause_s, 1e-6))  # Trio starts the tasks of one step in any order

    async def call(self, ids, is_one_failover, message=None):
        try:
            with self.calling(ids):
                if len(ids) > 1:
                    first = await self.producer.send_batch("T", ids, queue=QUEUE)
                else:
                    first = await self.producer.send(message or self.producer.prepare("T", ids[0]), queue=QUEUE)
        except trmq.TrmqError as error:
            self.events += [CallEnded(id, None, is_one_failover, str(error)) for id in ids]
        else:
            self.events += [CallEnded(id, offset, is_one_failover) for offset, id in enumerate(ids, first.offset)]

    @contextmanager
    def calling(self, ids):
        """Record one send of these messages, and count it as under way during the block."""
        self.events += [CallMade(id, self.under_way, window.SENDS_MAX) for id in ids]
        self.under_way += 1
        try:
            yield
        finally:
            self.under_way -= 1

    # --- faults

    def lose(self, what, master):
        nodes, host = self.group.lab.nodes, f"broker-{master}"
        if what == "the answers":
            nodes.cut(host, "client", one_way=True)
        elif what == "the requests":
            nodes.cut("client", host, one_way=True)
        elif what == "the copies":
            self.group.cut(master, *(f"broker-{name}" for name in self.group.others(master)))

    async def strike(self, fault, master):
        host = self.group.world.host(f"broker-{master}")
        if fault == "reset":
            self.group.world.net.reset(host.name, "client")
            self.group.lab.nodes.heal(host.name)
        elif fault == "freeze":
            host.pause()
            try:
                await trio.sleep(FREEZE_S)
            finally:
                host.resume()  # a paused task cannot be cancelled
        elif fault == "stop":
            with trio.move_on_after(0.5):  # a master that is cut off cannot hand over
                await self.group[master].drain()
            self.group.crash(master)
        else:
            self.group.crash(master, fault)

    async def make_whole(self, former_master):
        self.group.lab.nodes.heal()
        if former_master not in self.group.lab.brokers:
            await self.group.start(former_master)
        await self.group.settled()

    async def lose_the_next_answers(self):
        """Each broker may become the master, and resets the connection in place of its next answer."""
        await trio.sleep(0.001)
        for name in self.group.names:
            self.group.world.net.drop_after(f"broker-{name}", "client", 1)


async def _is_undecided(message):
    """A checker that decides nothing, so only the producer's own commit ends a transaction."""


def _busy_for_repeats(many):
    """Let the brokers refuse so many of the repeats whose first copies they have."""
    first_answer = MarkedSend._first_answer
    refusals = count()

    def refuse(*args):
        if next(refusals) < many:
            raise RemoteProtocolError("the broker is busy", ResponseCode.SYSTEM_BUSY)
        return first_answer(*args)

    return patch.object(MarkedSend, "_first_answer", refuse)
