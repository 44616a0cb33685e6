"""The checks of transactions at one broker without faults: when they come, when the broker gives up, and what a second try does."""

from __future__ import annotations

import json
from contextlib import suppress
from functools import partial
from itertools import count
from unittest.mock import patch

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.broker_pair import FILE_BYTES, BrokerPair
from property.decisions.feature_limits import TRANSACTION_LIMITS, limited
from property.decisions.situations import HIGH_OFFSET, situation
from property.machine import SEEDS
from simulated.broker.harness import Client
from simulated.broker.transacting import COMMIT, ROLLBACK, begin, end
from trmq.broker.features.transactions.recovery import recover
from trmq.common.record import decode_records
from trmq.errors import ConnectionLost
from trmq.message import CHECK_MAX_TOPIC, encode_host, message_id
from trmq.remoting import RemotingClient
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode
from trmq.wire.waiting import WaitingCounts
from trmq_specs.features.transactions import (
    OutcomeTold,
    ProducersChanged,
    TransactionBegan,
    TransactionChecked,
    TransactionDelivered,
    TransactionDiscarded,
    TransactionsCounted,
    TransactionsDrained,
    WorkDone,
)

QUEUE_ID = 1
HOUR_S = 3600
"""The retention."""
UNLIMITED = 0
RUN_MAX_S = 12 * HOUR_S
HEARTBEAT_S = 50
INTERVALS = st.sampled_from([0, 0.4, 1.2, 2.6, 6])
"""A pause, in check intervals."""
OUTCOMES = st.sampled_from([COMMIT, COMMIT, ROLLBACK])


class Checks(BrokerPair):
    """Two producers are connected, or none. They answer no check, unless a rule says so."""

    ALWAYS = {}
    IN_THE_END = {
        "A transaction ends once, as its producer says": ("P-TXN-1", "P-TXN-2", "P-TXN-3"),
        "The checks come at their times": ("P-TXN-5",),
        "A transaction gets all its checks, and no more": ("P-TXN-6",),
        "The broker counts the open transactions": ("P-TXN-7",),
    }
    CLAUSES = ("P-TXN-1", "P-TXN-2", "P-TXN-3", "P-TXN-5", "P-TXN-6", "P-TXN-7")

    @initialize(
        seed=SEEDS,
        times_s=st.sampled_from([(6, 30), (6, 4), (20, 4)]),
        checks_max=st.sampled_from([2, 3, 15, UNLIMITED]),
        has_tiny_limits=st.booleans(),
        has_key_index=st.booleans(),
    )
    def start(self, seed, times_s, checks_max, has_tiny_limits, has_key_index):
        """`times_s` has the wait before the first check, and the check interval."""
        self.first_s, self.interval_s = times_s
        self.checks_max = checks_max
        with patch("property.parked_run.END_S", RUN_MAX_S):
            self.open(
                seed,
                has_slave=False,
                transaction_time_out=self.first_s * 1000,
                transaction_check_interval=self.interval_s * 1000,
                transaction_check_max=checks_max,
                file_reserved_time=1,
                clean_resource_interval=600_000,
                duplicate_window_keys=100,
                message_index_enable=has_key_index,
            )
        self._trio.stack.enter_context(limited(TRANSACTION_LIMITS if has_tiny_limits else {}))
        self.numbers = count()
        self.at_work = {}
        """Id -> the answer to the half message, while the producers know no outcome."""
        self.known = {}
        """Id -> the outcome with which the first producer answers checks."""
        self.latest_checks = {}
        self.discarded = {}
        """Id -> the offset message id of the discarded message."""
        self.read_up_to = {"T": 0, CHECK_MAX_TOPIC: 0}
        self.producers = []
        self.client = self.run(self.connect)
        self.run(self.client.send, "T", b"", queue_id=QUEUE_ID)
        self.run(self.connect_producers)
        self.lab.nursery.start_soon(self.send_heartbeats)
        self.begin_some([None, 2.5, None], intervals=0)

    @staticmethod
    def draw_settings(rng, step):
        times_s = (6, 60) if step == "stay_away_for_long" else rng.choice([(6, 30), (6, 4)])
        return {
            "seed": rng.getrandbits(32),
            "times_s": times_s,
            "checks_max": UNLIMITED if step == "stay_undecided_for_long" else 3,
            "has_tiny_limits": step != "commit_after_the_discard" and rng.random() < 0.5,
            "has_key_index": True,
        }

    # --- the producers

    @rule(waits=st.lists(st.sampled_from([None, None, 0.5, 2.5]), min_size=1, max_size=4), intervals=INTERVALS)
    def begin_some(self, waits, intervals):
        for wait in waits:
            self.begin_one(wait)
        self.wait(intervals)

    @rule(which=st.integers(0, 5), outcome=OUTCOMES, intervals=INTERVALS)
    def tell_an_outcome(self, which, outcome, intervals):
        self.run(self.look)
        if self.at_work:
            id = list(self.at_work)[which % len(self.at_work)]
            self.run(self.tell, id, self.at_work[id], outcome)
        self.wait(intervals)

    @rule(intervals=INTERVALS)
    def wait(self, intervals):
        self.run(trio.sleep, intervals * self.interval_s)
        self.run(self.look)

    @precondition(lambda self: self.producers)
    @rule()
    def leave_it_to_the_checker(self):
        """Only one of the producers can tell that the work is committed."""
        id = self.new_id()
        self.run(begin, self.client, id)
        self.known[id] = COMMIT
        self.note(WorkDone, id, True, 0)
        self.run(trio.sleep, 2 * self.first_s)
        self.wait(1.5)

    @situation(first_try=["is checked", "is rolled back", "is committed"], restarts=[False, True])
    @precondition(lambda self: self.producers)
    @rule(first_try=st.sampled_from(["is checked", "is rolled back", "is committed"]), restarts=st.booleans())
    def try_twice(self, first_try, restarts):
        """A producer sends the same half message again, and commits its second try. The broker's window knows the message."""
        id = self.new_id()
        first = self.run(begin, self.client, id)
        if first_try == "is checked":
            self.run(trio.sleep, self.first_s + 1)
        else:
            self.run(self.tell, id, first, COMMIT if first_try == "is committed" else ROLLBACK)
        check = self.latest_checks.get(id)
        if restarts and self.config["message_index_enable"]:
            self.run(self.restart_all, "close")
        second = self.run(begin, self.client, id)
        if check is not None:
            self.run(trio.sleep, 1)
            self.run(end, self.client, check, ROLLBACK, from_transaction_check=True)
        self.run(self.tell, id, second, COMMIT)

    @situation(many_end_meanwhile=[False, True])
    def commit_after_the_discard(self, many_end_meanwhile):
        """The broker may refuse that commit, so that the producer learns of the discard. If it accepts, it owes the message.

        This holds only while it remembers the outcome, so the limits are never tiny here.
        """
        id = self.new_id()
        sent = self.run(begin, self.client, id)
        self.run(trio.sleep, 2 * self.first_s)
        self.wait(self.checks_max + 3)
        if many_end_meanwhile:
            self.run(self.roll_back_many)
            self.wait(1)
        if not self.run(end, self.client, sent, COMMIT).code:
            self.note(WorkDone, id, True, 0)

    @rule(intervals=st.sampled_from([1.2, 6]))
    def leave_or_return(self, intervals):
        self.run(self.disconnect_producers if self.producers else self.connect_producers)
        self.wait(intervals)

    @situation(share=[0.9, 1.05])
    def stay_away_for_long(self, share):
        """The producers return after this share of the retention time.

        Other messages fill the log, so some transactions lie in its older half, and some in the younger one.
        """
        self.run(self.disconnect_producers)
        for _ in range(2):
            self.run(self.client.send, "Other", bytes(FILE_BYTES // 2))
        self.begin_some([None, None], intervals=share * HOUR_S / self.interval_s)
        self.leave_or_return(intervals=1.2)

    @situation(files_are_deleted=[False, True])
    def stay_undecided_for_long(self, files_are_deleted):
        """The checker cannot answer for a hundred check intervals, so the pauses grow."""
        for _ in range(10):
            self.wait(10)
            if files_are_deleted:
                self.delete_the_old_files()
        self.tell_an_outcome(which=0, outcome=COMMIT, intervals=0)

    # --- the operator

    @rule()
    def delete_the_old_files(self):
        """Retention wants all files but a new one. The half messages that the producers name are in them."""
        self.run(self.begin_a_new_file)
        self.run(self.secure)
        self.run(self.look)
        self.run(self.broker.opened.store_service.cleaner.clean, None, at_once=True)

    @rule(how=st.sampled_from(["close", "kill"]), intervals=INTERVALS)
    def restart_the_broker(self, how, intervals):
        self.run(self.restart_all, how)
        self.wait(intervals)

    @situation(outcome=[COMMIT, ROLLBACK])
    def restart_slowly(self, outcome):
        """A transaction ends, and another begins, while the broker reads its log."""

        async def recover_slowly(*args):
            found = await recover(*args)
            await trio.sleep(2)
            return found

        id = self.new_id()
        sent = self.run(begin, self.client, id)
        with patch("trmq.broker.features.transactions.service.recover", recover_slowly):
            self.run(self.restart_all, "close")
        self.begin_one(None)
        self.run(self.tell, id, sent, outcome)
        self.wait(0)

    @situation(repeats_at_once=[False, True], restarts=[False, True], has_key_index=[False, True])
    def resume_again_and_again(self, repeats_at_once, restarts, has_key_index):
        """Two transactions are discarded, and then the checker knows that they are committed. An operator resumes each several times."""
        self.config["message_index_enable"] = has_key_index
        self.restart_the_broker("close", intervals=0)
        if repeats_at_once and not restarts:
            self.run(self.roll_back_many)
        ids = [self.new_id(), self.new_id()]
        for id in ids:
            self.run(begin, self.client, id)
        self.run(trio.sleep, 2 * self.first_s)
        self.wait(self.checks_max + 0.5)
        for id in ids:
            self.known[id] = COMMIT
            self.note(WorkDone, id, True, 0)
        for _ in range(2):
            for id in ids * 2 if repeats_at_once else ids:
                self.run(self.client.ask, RequestCode.RESUME_CHECK_HALF_MESSAGE, {"msgId": self.discarded.get(id, "")})
            self.run(trio.sleep, 2 * self.first_s)
            self.wait(1.5)
            if restarts:
                self.restart_the_broker("kill", intervals=0)

    async def recover(self):
        await trio.sleep(self.interval_s + 1)
        await self.look()
        self.note(TransactionsDrained, self.interval_s + 1)

    # --- helpers

    def new_id(self):
        return f"t{next(self.numbers)}"

    def begin_one(self, wait):
        """A message may name its own `wait` before the first check, here in check intervals."""
        id = self.new_id()
        wait_s = self.first_s if wait is None else round(wait * self.interval_s)
        named = {} if wait is None else {"CHECK_IMMUNITY_TIME_IN_SECONDS": str(wait_s)}
        self.at_work[id] = self.run(begin, self.client, id, **named)
        self.note(TransactionBegan, id, wait_s, self.first_s, self.interval_s, self.checks_max)
        self.run(trio.sleep, 0.03)

    def note(self, kind, *fields):
        self.events.append(kind(*fields, trio.current_time()))

    async def tell(self, id, sent, outcome):
        """Tell the broker the outcome. It may have discarded the transaction just before."""
        was_at_work = id in self.at_work
        await end(self.client, sent, outcome)
        await self.read_discarded()
        if not was_at_work or self.at_work.pop(id, None) is not None:
            self.note(WorkDone, id, outcome == COMMIT, 0)
            self.note(OutcomeTold, id)

    async def roll_back_many(self):
        """Bring the half queue to high offsets."""
        for _ in range(HIGH_OFFSET):
            await end(self.client, await begin(self.client, self.new_id()), ROLLBACK)

    async def restart_all(self, how):
        were_connected = bool(self.producers)
        await self.disconnect_producers()
        await self.restart(self.master, how)
        self.client = await self.connect()
        await trio.sleep(0.1)
        if were_connected:
            await self.connect_producers()

    async def connect_producers(self):
        for name in "first", "second":
            remoting = RemotingClient(self.lab.world.host(name), self.lab.nursery, on_request=partial(self.on_request, name))
            producer = Client(await remoting.connection((self.host(self.master).ip, self.broker.address[1])), [], name)
            await producer.heartbeat("", producer="p")
            self.producers.append(producer)
        self.note(ProducersChanged, True)

    async def send_heartbeats(self):
        """The broker drops a silent producer, and closes an idle connection."""
        while True:
            await trio.sleep(HEARTBEAT_S)
            with suppress(ConnectionLost):
                for producer in self.producers:
                    await producer.heartbeat("", producer="p")
                await self.client.heartbeat("")

    async def disconnect_producers(self):
        self.note(ProducersChanged, False)
        for producer in self.producers:
            producer.conn.close_soon("the producer leaves")
        self.producers = []
        await trio.sleep(0.1)

    def on_request(self, producer, _, request):
        if request.code == RequestCode.CHECK_TRANSACTION_STATE:
            id = request.ext["msgId"]
            self.latest_checks[id] = request
            self.note(TransactionChecked, id)
            if id in self.known and producer == "first":
                self.lab.nursery.start_soon(self.answer, request, self.known[id])

    async def answer(self, check, outcome):
        await end(self.client, check, outcome, from_transaction_check=True)

    async def look(self):
        """Note the new messages of the topic, the discarded ones, and the broker's two counts of the open ones."""
        for message in await self.read_new("T", QUEUE_ID):
            if id := message.body.decode():
                self.note(TransactionDelivered, id, message.born_ms, (QUEUE_ID, message.queue_offset))
        await self.read_discarded()
        before = len(self.at_work)
        counts = decode_body((await self.client.ask(RequestCode.TRMQ_COUNT_WAITING)).body, WaitingCounts)
        status = json.loads((await self.client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body)["table"]
        await self.read_discarded()
        if len(self.at_work) == before:
            self.note(TransactionsCounted, counts.transactions.get("T", 0))
            self.note(TransactionsCounted, int(status["transactionsOpen"]))

    async def read_discarded(self):
        for message in await self.read_new(CHECK_MAX_TOPIC, 0):
            self.at_work.pop(id := message.body.decode(), None)
            self.discarded[id] = message_id(encode_host(message.store_host), message.phy_offset)
            stored_at = trio.current_time() - (self.broker.now_ms() - message.store_ms) / 1000
            self.events.append(TransactionDiscarded(id, stored_at))

    async def read_new(self, topic, queue_id):
        messages = []
        while found := list(decode_records((await self.client.pull(topic, self.read_up_to[topic], queue_id=queue_id)).body)):
            self.read_up_to[topic] += len(found)
            messages += found
        return messages
