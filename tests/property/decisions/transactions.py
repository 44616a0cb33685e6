"""Transactions at one broker or a pair, while ends get lost or repeated, producers stay away, and masters lose the end of their logs.

A producer begins its own work once its half message is flushed and copied. So a lost tail has commits, op records and the copies of checks,
which the next master must make again.
"""

from __future__ import annotations

import errno
from contextlib import closing, suppress
from itertools import count
from unittest.mock import patch

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.broker_pair import DAMAGED_AT, STORES, BrokerPair
from property.decisions.feature_limits import TRANSACTION_LIMITS, limited
from property.decisions.situations import situation
from property.machine import SEEDS
from simulated.broker.harness import numbers
from simulated.broker.transacting import COMMIT, ROLLBACK, begin, end
from trmq.broker.base.queue_unit import unit_at
from trmq.common.record import decode_records
from trmq.errors import ConnectionLost, DiskFull
from trmq.message import CHECK_MAX_TOPIC, OP_HALF_TOPIC, encode_host, message_id
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PULL_SUSPEND
from trmq_lab.testbed.nodes import until
from trmq_specs.features.transactions import TransactionDelivered, TransactionsDrained, WorkDone

UNKNOWN = 0
QUEUE_ID = 1
DELAY_S = 3
ENDLESS = 0
MANY = 100
ENDS = st.sampled_from(["is told", "is told", "is told twice", "is not told"])
"""What the broker hears of the outcome before it asks."""
OUTCOMES = st.tuples(st.sampled_from([COMMIT, COMMIT, ROLLBACK]), ENDS)
PAUSES_S = st.sampled_from([0, 0.05, 1.2, 2.5, 7])
"""A master saves its place in the half queue a second after a change."""
CHECKS = st.fixed_dictionaries(
    {
        "transaction_time_out": st.sampled_from([6000, 1000, 200]),
        "transaction_check_interval": st.sampled_from([2000, 500]),
        "transaction_check_max": st.sampled_from([ENDLESS, ENDLESS, 2]),
    }
)
"""If transactions can run out of checks, an operator resumes them."""
KINDS = {"plain": {}, "delayed": {"TIMER_DELAY_SEC": str(DELAY_S)}, "checked late": {"CHECK_IMMUNITY_TIME_IN_SECONDS": "5"}}
"""The properties of a half message."""
DRAINS_S = 180


class Transactions(BrokerPair):
    ALWAYS = {}
    IN_THE_END = {
        "Only a committed transaction is delivered": ("P-TXN-1",),
        "No committed transaction stays open": ("P-TXN-2",),
        "A transaction ends once": ("P-TXN-3",),
        "A delay begins with the commit": ("P-TXN-4",),
    }
    CLAUSES = ("P-TXN-1", "P-TXN-2", "P-TXN-3", "P-TXN-4")

    @initialize(seed=SEEDS, has_slave=st.booleans(), store=STORES, checks=CHECKS, has_tiny_limits=st.booleans())
    def start(self, seed, has_slave, store, checks, has_tiny_limits):
        self.open(seed, has_slave=has_slave, **store, **checks)
        self._trio.stack.enter_context(limited(TRANSACTION_LIMITS if has_tiny_limits else {}))
        self.numbers = count()
        self.at_work = {}
        """The transactions whose own work has not ended: id -> the answer to the half message, and its delay."""
        self.outcomes = {}
        self.answers = {}
        """The answers to the half messages whose work has ended."""
        self.delivered = set()
        self.is_producer_away = False
        self.run(self.begin_term)
        self.run(self.client.send, "T", b"", queue_id=QUEUE_ID)
        self.begin_some(3, "plain")
        self.begin_some(1, "delayed")

    @staticmethod
    def draw_settings(rng, step):
        return {
            "seed": rng.getrandbits(32),
            "has_slave": False,
            "store": {"flush_interval_commit_log": 60_000, "message_index_enable": True},
            "checks": {"transaction_time_out": 1000, "transaction_check_interval": 2000, "transaction_check_max": ENDLESS},
            "has_tiny_limits": rng.random() < 0.5,
        }

    # --- the producer

    @rule(many=st.integers(1, 4), kind=st.sampled_from(["plain", "plain", *KINDS]))
    def begin_some(self, many, kind):
        async def begin_all():
            for _ in range(many):
                id = f"t{next(self.numbers)}"
                answer = await begin(self.client, id, **KINDS[kind])
                assert not answer.code, answer.remark
                self.at_work[id] = answer, DELAY_S if kind == "delayed" else 0
            await self.secure()

        self.run(begin_all)

    @precondition(lambda self: self.at_work)
    @rule(outcomes=st.lists(OUTCOMES, min_size=1, max_size=3), skips=st.integers(0, 2), pause_s=PAUSES_S)
    def finish_some(self, outcomes, skips, pause_s):
        """End the own work of some transactions. The oldest may stay open."""
        self.run(self.finish, outcomes, skips)
        self.run(trio.sleep, pause_s)

    @precondition(lambda self: self.answers)
    @rule(back=st.integers(0, 5))
    def repeat_an_end(self, back):
        id = list(self.answers)[-1 - back % len(self.answers)]
        self.run(end, self.client, self.answers[id], self.outcomes[id])

    @rule(pause_s=PAUSES_S)
    def leave_or_return(self, pause_s):
        self.is_producer_away = not self.is_producer_away
        self.end_term()
        self.run(self.begin_term)
        self.run(trio.sleep, pause_s)

    @precondition(lambda self: len(self.outcomes) < MANY and self.config["transaction_check_max"] == ENDLESS)
    @rule(away_s=st.sampled_from([9, 15]), meanwhile=st.sampled_from(["nothing", "the log expires"]))
    def leave_many_behind(self, away_s, meanwhile):
        """A producer commits the work of many transactions, and dies before it has told the broker. Another one comes later."""
        self.begin_some(MANY + 2, "plain")
        self.is_producer_away = False
        self.leave_or_return(pause_s=0)
        self.finish_some([(COMMIT, "is not told")] * len(self.at_work), skips=0, pause_s=away_s)
        if meanwhile == "the log expires":
            self.delete_the_old_files()
        self.leave_or_return(pause_s=3)

    @rule(seconds=st.sampled_from([2.5, 7]))
    def read_too_slowly(self, seconds):
        """The producer's connection has no room for a check."""
        with patch("trmq.broker.features.transactions.checker.UNSENT_BYTES_MAX", -1):
            self.run(trio.sleep, seconds)

    # --- the operator

    @precondition(lambda self: self.config["transaction_check_max"] != ENDLESS)
    @rule(pause_s=PAUSES_S)
    def resume_the_discarded(self, pause_s):
        self.run(self.resume_all)
        self.run(trio.sleep, pause_s)

    @rule()
    def delete_the_old_files(self):
        """Retention does not keep a discarded transaction, so the operator resumes them first."""
        self.run(self.resume_all)
        self.run(self.expire_the_log)

    @rule(pause_s=PAUSES_S)
    def roll_the_open_transactions(self, pause_s):
        """Retention wants the whole log, so the master copies its open half messages forward."""
        self.run(self.broker.opened.transactions.kept_from, self.broker.store.max_phy)
        self.run(trio.sleep, pause_s)

    # --- faults

    @precondition(lambda self: self.at_work)
    @rule(
        commits_before=st.sampled_from([1, 2, 0]),
        outcomes=st.lists(OUTCOMES, min_size=1, max_size=3),
        seconds=st.sampled_from([0.1, 3]),
        pause_s=PAUSES_S,
    )
    def fill_the_disk(self, commits_before, outcomes, seconds, pause_s):
        """The log refuses the ends of transactions, and the copies of checks. The commits that it has taken just before must stay."""
        if commits_before:
            self.run(self.finish, [(COMMIT, "is told")] * commits_before, skips=0)
            self.begin_some(len(outcomes), "plain")

        async def fill():
            disk = self.host(self.master).disk
            disk.fail("write", errno.ENOSPC, path="commitlog/*", times=10_000)
            await self.finish(outcomes, skips=0)
            await trio.sleep(seconds)
            disk.stop_failing()
            await trio.sleep(pause_s)

        self.run(fill)

    @rule(
        how=st.sampled_from(["kill", "power", "close"]),
        kept=st.sampled_from(["none", None]),
        outcomes=st.lists(OUTCOMES, max_size=3),
        tail_s=PAUSES_S,
        then=st.sampled_from(["is replaced", "comes back", "is replaced, and takes over again"]),
    )
    def lose_the_master(self, how, kept, outcomes, tail_s, then):
        """For `tail_s` the master works alone, and no consumer sees it."""
        if not self.config["message_index_enable"]:
            kept = "none"  # without the key index, nothing is promised for a commit that is parted from its op record

        async def lose():
            self.consuming.cancel()
            await self.begin_a_tail()
            await self.finish(outcomes, skips=0)
            await trio.sleep(tail_s)
            self.end_term()
            if then == "comes back" and how != "power":
                await self.restart(self.master, how)
            else:
                await self.replace_master(how, kept)
            if then.endswith("takes over again") and self.slave:
                await self.switch_roles()
            await self.begin_term()

        self.run(lose)

    @situation(
        drawn={"kind": ["plain", "plain", "delayed"], "changes": [1, 2]},
        later_ends=[0, 1, 2],
        meanwhile=["nothing", "the disk is full", "checks come"],
        has_key_index=[False, True],
    )
    def refuse_some_op_records(self, kind, later_ends, meanwhile, changes, has_key_index):
        """Two commits fill a file of the log, and the next one cannot be made for their op records. An older transaction stays open."""

        async def refuse():
            with patch("trmq.broker.features.transactions.half.op_record", side_effect=DiskFull("no room for another file")):
                await self.finish([(COMMIT, "is told")] * 2, skips=1)
                # Without the key index, one op record must be able to name all that are missing.
                if meanwhile == "checks come" and self.config["message_index_enable"]:
                    await trio.sleep(self.config["transaction_time_out"] / 1000 + 0.5)

        async def change():
            self.end_term()
            await self.change_master("kill")
            await self.begin_term()
            await trio.sleep(0.1)

        self.config["message_index_enable"] = has_key_index
        self.run(change)
        self.begin_some(5, kind)
        self.run(refuse)
        if meanwhile == "the disk is full":
            self.fill_the_disk(0, [(COMMIT, "is told")], seconds=0.1, pause_s=1.2)
        for _ in range(changes):
            self.finish_some([(COMMIT, "is told")] * later_ends, skips=1, pause_s=0)
            self.run(change)

    @situation(drawn={"pause_s": [0, 2.5]}, kind=list(KINDS))
    @precondition(lambda self: not self.slave)
    @rule(kind=st.sampled_from(["plain", *KINDS]), pause_s=PAUSES_S)
    def part_a_commit_from_its_op_record(self, kind, pause_s):
        """The power fails. Of the unflushed writes, the disk keeps all but the last op record."""

        async def part():
            await self.finish([(COMMIT, "is told")], skips=len(self.at_work) - 1)
            store = self.broker.store
            ops = store.queue(OP_HALF_TOPIC, 0)
            last_op = unit_at(ops, ops.max_offset - 1).phy if ops and ops.max_offset > ops.min_offset else -1
            is_unflushed = last_op >= store.flushed
            file_start, size = last_op - last_op % store.log.segment_size, store.log.segment_size
            self.end_term()
            await self.stop_broker(self.master, "power", "all")
            if is_unflushed:
                with closing(self.lab.world.host(f"broker-{self.master}").disk.open(f"commitlog/{file_start:020d}")) as file:
                    file.write_at(last_op - file_start, bytes(file_start + size - last_op))
            await self.start_broker(self.master)
            await self.begin_term()
            await trio.sleep(pause_s)

        self.begin_some(1, kind)
        self.run(part)

    @situation(drawn={"trouble": list(DAMAGED_AT)}, then=["the power fails", "the master is killed"])
    def recover_behind_a_lost_half_message(self, trouble, then):
        """An operator gives up a damaged half message. The master ends before it has closed that transaction, and later ones go on."""
        sent = self.run(begin, self.client, "a bad transaction")
        self.run(self.damage, sent, DAMAGED_AT[trouble])
        self.run(trio.sleep, self.config["transaction_time_out"] / 1000 + 0.4)  # its first check meets the damage
        self.run(self.give_up_the_damage)
        if then == "the power fails":
            self.part_a_commit_from_its_op_record("plain", pause_s=0)
        else:
            self.lose_the_master("kill", None, [(COMMIT, "is told")], tail_s=0, then="comes back")
        self.finish_some([(COMMIT, "is told twice")] * 2, skips=0, pause_s=0)

    async def recover(self):
        self.is_producer_away = False
        self.end_term()
        await self.catch_up()
        await self.begin_term()
        await self.finish([(COMMIT, "is not told")] * len(self.at_work), skips=0)
        committed = {id for id, outcome in self.outcomes.items() if outcome == COMMIT}
        with trio.move_on_after(DRAINS_S):
            while not await until(lambda: committed <= self.delivered, 5):
                await self.resume_all()
        await self.resume_all()
        await trio.sleep(self.config["transaction_time_out"] / 1000 + 1)  # a transaction that is open again gets its check
        self.events.append(TransactionsDrained(DRAINS_S, trio.current_time()))

    # --- helpers

    async def finish(self, outcomes, skips):
        for id, (outcome, heard) in zip(list(self.at_work)[skips:] or list(self.at_work), outcomes, strict=False):
            self.answers[id], delay_s = self.at_work.pop(id)
            self.outcomes[id] = outcome
            self.events.append(WorkDone(id, outcome == COMMIT, delay_s, trio.current_time()))
            for _ in range({"is told": 1, "is told twice": 2, "is not told": 0}[heard]):
                await end(self.client, self.answers[id], outcome)

    async def resume_all(self):
        """Resume each discarded transaction, also one that was resumed before and has ended since. The broker may refuse that."""
        if self.config["transaction_check_max"] != ENDLESS:
            await self.secure()
            for discarded in await self.read_queue(self.client, CHECK_MAX_TOPIC):
                id = message_id(encode_host(discarded.store_host), discarded.phy_offset)
                await self.client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, {"msgId": id})

    async def begin_term(self):
        """Connect to the present master."""
        self.client = await self.connect()
        self.consuming = trio.CancelScope()
        self.checking = trio.CancelScope()
        self.lab.nursery.start_soon(self.consume, await self.connect("consumer"), self.consuming)
        if not self.is_producer_away:
            await self.client.heartbeat("", producer="p")
            self.lab.nursery.start_soon(self.answer_checks, self.client, self.checking)

    def end_term(self):
        self.consuming.cancel()
        self.checking.cancel()
        self.client.conn.close_soon("the producer leaves")

    async def answer_checks(self, client, scope):
        with scope, suppress(ConnectionLost):
            while True:
                await trio.sleep(0.3)
                while client.told:
                    check = client.told.pop(0)
                    if check.code == RequestCode.CHECK_TRANSACTION_STATE:
                        outcome = self.outcomes.get(check.ext["msgId"], UNKNOWN)
                        await end(client, check, outcome, from_transaction_check=True)

    async def consume(self, client, scope):
        """It reads each term from the start, because a new master may give offsets out again."""
        offset = 0
        with scope, suppress(ConnectionLost):
            while True:
                answer = await client.pull("T", offset, queue_id=QUEUE_ID, sys_flag=PULL_SUBSCRIPTION | PULL_SUSPEND)
                if "nextBeginOffset" not in answer.ext:
                    await trio.sleep(0.05)
                    continue
                _, offset, _, _ = numbers(answer)
                for message in decode_records(answer.body):
                    if id := message.body.decode():
                        self.delivered.add(id)
                        self.events.append(TransactionDelivered(id, message.born_ms, (QUEUE_ID, message.queue_offset), trio.current_time()))
