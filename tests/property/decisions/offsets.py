"""Consumers of seven kinds read one queue, while its offsets get other messages: after a lost tail, or in a topic that is created again.

The brokers decide whose offset may be of the other messages. They must move each such consumer back, and no other.
"""

from __future__ import annotations

from functools import partial
from itertools import count

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.bare_consumer import KINDS, BareConsumer
from property.decisions.broker_pair import BrokerPair
from property.machine import SEEDS
from simulated.broker.timed import messages
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import UpdateConsumerOffset
from trmq_specs.delivery import QUIET_S
from trmq_specs.healing import SAVED_S, MasterShowedOffset, SlaveTookCommit
from trmq_specs.healthy_day import PlannedChange
from trmq_specs.history import ConsumerJoined, FinalRead, History, SendAnswered

WHO = st.one_of(st.just(list(KINDS)), st.lists(st.sampled_from(list(KINDS)), min_size=1, max_size=4, unique=True))
STORED = st.sampled_from([6, 0, 1, 3])
AFTER_A_LOSS = [(), ("the former master returns",), ("new members read",), ("the former master returns", "new members read")]
AFTER_AN_ABSENCE = ["returns", "returns after the slave's restart", "is replaced", "returns, and resets the groups"]
ALL = 100
COPIES_S = 11
"""A slave copies its master's offsets within this time, and each broker saves them."""
PULLS_MAX = 6


class Offsets(BrokerPair):
    ALWAYS = {"Between two faults, no consumer is moved or gets a message again": ("P-DAY-1", "P-DAY-3")}
    IN_THE_END = {"No consumer skips a message": ("P-ALO-1",), "A commit at a slave reaches its master": ("P-HEAL-3",)}
    CLAUSES = ("P-DAY-1", "P-DAY-3", "P-ALO-1", "P-HEAL-3")

    @initialize(
        seed=SEEDS, has_slave=st.sampled_from([True, True, False]), read=st.sampled_from([2, ALL]), ends_with_a_change=st.booleans()
    )
    def start(self, seed, has_slave, read, ends_with_a_change):
        self.open(seed, has_slave=has_slave, flush_interval_commit_log=60_000)
        self.numbers, self.record, self.others = count(), [], []
        self.ends_with_a_change, self.has_lost, self.has_deleted = ends_with_a_change, False, False
        self.consumers = {group: BareConsumer(self, group) for group in KINDS}
        self.record += [ConsumerJoined(group, group) for group in KINDS]
        self.run(self.store, 4)
        self.read(list(KINDS), read, at_slave=False, heartbeat_is_late=False, commits=True)
        self.run(self.catch_up)
        self.run(self.let_newcomers_read)

    def history(self):
        """It has no faults, because each of them ends the day of each consumer."""
        handled = [one for consumer in (*self.consumers.values(), *self.others) for one in consumer.handled]
        days = [one for one in self.events if type(one).__module__ == PlannedChange.__module__]
        return History((*days, *handled, *self.record))

    # --- the applications

    @rule(many=st.integers(1, 5))
    def send(self, many):
        self.run(self.store, many)

    @rule(who=WHO, most=st.sampled_from([1, 2, ALL]), at_slave=st.booleans(), heartbeat_is_late=st.booleans(), commits=st.booleans())
    def read(self, who, most, at_slave, heartbeat_is_late, commits):
        node = self.slave if at_slave and self.slave_has_joined else self.master
        self.run(self.let_read, who, node, most, heartbeat_is_late=heartbeat_is_late, commits=commits)

    @rule(who=WHO, at_slave=st.booleans())
    def commit(self, who, at_slave):
        for group in who:
            self.run(self.consumers[group].commit, self.slave if at_slave and self.slave_has_joined else self.master)

    @rule(who=WHO, is_clean=st.booleans())
    def stop_consumers(self, who, is_clean):
        """Each starts again when it reads next."""
        self.run(self.let_stop, who, is_clean=is_clean)

    @rule(who=WHO)
    def let_new_members_read(self, who):
        """A new member has the queue for a moment, while its former owner is on the way."""
        for group in (group for group in who if group != "job"):
            member = BareConsumer(self, group, f"new-{group}")
            self.run(member.read, self.master, 1)
            self.run(member.disconnect)
            if not member.kind.keeps_its_offset:
                self.others.append(member)
                self.consumers[group].day = None

    @rule(group=st.sampled_from(["trmq-consumer", "trmq-reader"]), back=st.integers(1, 3))
    def seek_back(self, group, back):
        consumer = self.consumers[group]
        if consumer.day and consumer.is_running and consumer.offset >= back:
            consumer.seek(consumer.offset - back)
            self.run(consumer.read, self.master, ALL)

    @rule()
    def let_offsets_be_copied(self):
        self.run(self.catch_up)
        self.run(trio.sleep, COPIES_S)

    # --- the operator

    @rule(switches=st.booleans())
    def make_a_planned_change(self, switches):
        self.run(self.change, switches=switches)

    @rule(stored=STORED, reader_has_chosen=st.booleans(), slave=st.sampled_from(["runs", "takes over", "is away, and takes over"]))
    def create_the_topic_again(self, stored, reader_has_chosen, slave):
        """A slave that takes over at once may have the new messages, and still the offsets of the old ones."""

        async def create():
            await self.catch_up()
            self.end_days()
            if self.slave and slave.startswith("is away"):
                await trio.sleep(COPIES_S)
                await self.disconnect_all()
                await self.stop_broker(self.slave, "kill")
            began, reader = trio.current_time(), self.consumers["trmq-reader"]
            await (await self.connect()).ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
            self.record = [one for one in self.record if not isinstance(one, SendAnswered)]
            await trio.sleep(0.1)
            self.has_deleted = True
            await self.store(stored)
            await self.let_newcomers_read()
            if reader_has_chosen and stored:
                await reader.let_a_neighbour_read(self.master)
                reader.seek(reader.offset, ago_ms=round(1000 * (trio.current_time() - began)))
                await reader.read(self.master, ALL)
            if self.slave and slave.endswith("takes over"):
                await self.catch_up()
                self.end_days()
                await self.disconnect_all()
                await self.replace_master("kill")

        self.run(create)

    # --- faults

    @rule(
        how=st.sampled_from(["power", "kill"]), lost=st.sampled_from([3, 0, 1]), who=WHO, stored=STORED, then=st.sampled_from(AFTER_A_LOSS)
    )
    def lose_a_tail(self, how, lost, who, stored, then):
        """Some consumers read messages that the next master lacks. It stores others in their place."""

        async def lose():
            await self.begin_a_tail()
            await self.store(lost)
            await self.let_read(who, self.master, ALL, commits=True)
            self.end_days()
            await self.disconnect_all()
            await self.replace_master(how, "none")
            await self.store(stored)
            if "the former master returns" in then:
                await self.catch_up()

        self.run(lose)
        if "new members read" in then:
            self.let_new_members_read(who)

    @precondition(lambda self: not self.slave)
    @rule(stored=st.sampled_from([1, 9]))
    def lose_the_disk(self, stored):
        """Only the consumers that run show that they are older than the new store. A program with saved offsets must reset them."""

        async def lose():
            self.end_days()
            await self.disconnect_all()
            await self.restart(self.master, "disk")
            await self.store(stored)
            for group, consumer in self.consumers.items():
                if group == "job" or (group == "broadcasting" and not consumer.is_running):
                    consumer.offset = 0
            await self.let_read(list(KINDS), self.master, 1, commits=False)

        self.run(lose)

    @precondition(lambda self: self.slave)
    @rule(who=WHO, most=st.sampled_from([2, ALL]), ending=st.sampled_from(AFTER_AN_ABSENCE))
    def read_without_a_master(self, who, most, ending):
        """The slave owes these commits to its master."""

        async def read():
            await self.store(2)
            await self.catch_up()
            self.end_days()
            await self.disconnect_all()
            await self.stop_broker(self.master, "kill")
            before = self.offsets_at(self.slave)
            await self.let_read(who, self.slave, most, commits=True)
            owed = {group: offset for group, offset in self.offsets_at(self.slave).items() if offset > before.get(group, 0)}
            await self.disconnect_all()
            if ending == "is replaced":
                await self.promote_the_slave()
                return
            if ending == "returns after the slave's restart":
                await trio.sleep(SAVED_S)
                await self.restart(self.slave, "kill")
            if ending == "returns, and resets the groups":
                await self.stop_broker(self.slave, "close")
                await self.start_broker(self.master)
                await self.reset([group for group in who if not KINDS[group].keeps_its_offset])
                owed.clear()
            else:
                await self.start_broker(self.master)
            await self.catch_up()
            await trio.sleep(COPIES_S)
            for group, offset in owed.items():
                self.record += [SlaveTookCommit(offset, SAVED_S), MasterShowedOffset(self.offsets_at(self.master).get(group))]

        self.run(read)

    async def recover(self):
        """The consumers read everything, restart, and read on. P-ALO-1 allows `QUIET_S` for that, so the last event is dated that late."""
        await self.store(8)
        await self.let_a_new_reader_seek()
        await self.drain()
        await self.let_stop(list(KINDS), is_clean=True)
        if self.ends_with_a_change:
            await self.change(switches=True)
        await self.store(1)
        await self.drain()
        self.record.append(FinalRead(tuple(one.body.decode() for one in messages(self.broker)), at=trio.current_time() + QUIET_S + 1))

    # --- helpers

    def offsets_at(self, node):
        table = self.lab.brokers[node].offsets
        return {group: offset for group in KINDS if (offset := table.query(group, "T", 0)) is not None}

    async def store(self, many):
        client = await self.connect()
        for id in [f"m{next(self.numbers)}" for _ in range(many)]:
            if (await client.send("T", id.encode())).code == ResponseCode.SUCCESS:
                self.record.append(SendAnswered(id, self.master, "OK", at=trio.current_time()))
        client.conn.close_soon("the client is done")

    async def let_read(self, who, node, most, *, heartbeat_is_late=False, commits):
        async def read(consumer):
            await consumer.read(node, most, heartbeat_is_late=heartbeat_is_late)
            if commits:
                await consumer.commit(node)

        async with trio.open_nursery() as nursery:
            for group in who:
                nursery.start_soon(read, self.consumers[group])

    async def let_stop(self, who, *, is_clean):
        async with trio.open_nursery() as nursery:
            for group in who:
                nursery.start_soon(partial(self.consumers[group].stop, is_clean=is_clean))

    async def let_newcomers_read(self):
        """New groups begin at an offset that their applications have chosen. Nothing may move them, unless a log has lost its end."""
        kinds = ["job", "lite-pull"] if self.has_deleted else ["job", "lite-pull", "broadcasting"]
        for kind in kinds if not self.has_lost and len(messages(self.broker)) > 1 else ():
            newcomer = BareConsumer(self, kind, f"newcomer-{next(self.numbers)}", f"newcomers-{next(self.numbers)}")
            await newcomer.start(self.master)
            newcomer.offset = 1
            newcomer.begin_day()
            await newcomer.read(self.master, 1)
            await newcomer.disconnect()

    async def let_a_new_reader_seek(self):
        """Its choice holds also after a loss. It waits at the queue's end, so it has no trail yet."""
        reader = BareConsumer(self, "trmq-reader", "seeker")
        await reader.start(self.master)
        reader.begin_day()
        reader.seek(len(messages(self.broker)))
        await reader.read(self.master, 1)
        await self.store(1)
        await reader.read(self.master, 1)
        await reader.disconnect()

    async def drain(self):
        end = len(messages(self.broker))
        for consumer in self.consumers.values():
            for _ in range(PULLS_MAX):
                await consumer.read(self.master, ALL)
                if consumer.offset == end and consumer.day:
                    break

    async def change(self, *, switches):
        began = trio.current_time()
        await self.disconnect_all()
        await self.catch_up()
        await (self.switch_roles() if switches and self.slave else self.restart(self.master, "close"))
        await self.catch_up()
        await trio.sleep(2)
        self.events.append(PlannedChange("switch" if switches else "restart", began, trio.current_time()))
        await trio.sleep(0.01)

    async def stop_broker(self, node, how, kept=None):
        self.has_lost |= how != "close"
        await super().stop_broker(node, how, kept)

    async def reset(self, groups):
        """An operator stops these consumers, and sets their offsets to 0. They must then handle each message again."""
        tool = await self.connect("tool")
        for group in groups:
            await self.consumers[group].stop(is_clean=False)
            if (await tool.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset(group, "T", 0, 0))).code == ResponseCode.SUCCESS:
                for member in (self.consumers[group], *(one for one in self.others if one.group == group)):
                    member.handled.clear()

    async def disconnect_all(self):
        for consumer in self.consumers.values():
            await consumer.disconnect()

    def end_days(self):
        for consumer in self.consumers.values():
            consumer.day = None
