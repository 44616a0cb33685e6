"""Queue locks at one broker or a pair: members compete for them, while masters restart and change, and the log moves to new files."""

from __future__ import annotations

from unittest.mock import patch

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.broker_pair import CHANGES, FILE_BYTES, SLAVE_IDS, STORES, BrokerPair
from property.decisions.situations import situation
from property.machine import SEEDS
from trmq.broker.tables import locks
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import LockBatchRequestBody, LockBatchResponseBody, WireQueue
from trmq.wire.codes import RequestCode
from trmq_specs.history import BrokerStarted, QueuesLocked, QueuesUnlocked
from trmq_specs.order import LEASE_S, LOCK_S, LocksCopied, QueuesRefused

MEMBERS = st.sampled_from(["ann", "bob", "ann", "cat"])
GROUPS = st.sampled_from(["g", "g", "g", "h"])
QUEUE_IDS = (0, 1, 2)
MANY_QUEUE_IDS = range(1010)
QUEUES = st.lists(st.sampled_from(QUEUE_IDS), min_size=1, unique=True)
RENEWAL_S = 20
FEW_LOCKS = 12
"""A limit of the table that is just above what the members can hold without the large topic. It must refuse none of their locks."""
LONG_LOG_BYTES = 150_000
"""As in a real log, the offsets are then larger than the times in ms. So code that confuses the two fails."""
PAUSES_S = st.sampled_from([0, 0.5, 9, RENEWAL_S, LEASE_S - 6, LOCK_S - 1, LOCK_S + 1])


class Locks(BrokerPair):
    ALWAYS = {}
    IN_THE_END = {
        "A queue has one holder": ("P-LCK-1", "P-LCK-3"),
        "The next master knows the holders": ("P-LCK-5",),
        "A free queue is given to the member that asks": ("P-LCK-6",),
    }
    CLAUSES = ("P-LCK-1", "P-LCK-3", "P-LCK-5", "P-LCK-6")

    @initialize(
        seed=SEEDS,
        has_slave=st.sampled_from([True, True, True, False]),
        store=STORES,
        locks_max=st.sampled_from([locks.LOCKS_MAX, FEW_LOCKS]),
    )
    def start(self, seed, has_slave, store, locks_max=locks.LOCKS_MAX):
        self.open(seed, has_slave=has_slave, **store)
        self._trio.stack.enter_context(patch.object(locks, "LOCKS_MAX", locks_max))
        self.queue_ids = QUEUE_IDS
        self.run(self.catch_up)
        self.lock("ann", "g", [0, 1], pause_s=0)

    @staticmethod
    def draw_settings(rng, step):
        return {"seed": rng.getrandbits(32), "has_slave": True, "store": {"mapped_file_size_commit_log": FILE_BYTES}}

    # --- the members

    @rule(member=MEMBERS, group=GROUPS, queues=QUEUES, pause_s=PAUSES_S)
    def lock(self, member, group, queues, pause_s):
        self.run(self.catch_up)
        self.run(self.ask_for, member, group, queues, self.master)
        self.run(self.copy_the_locks)
        self.run(trio.sleep, pause_s)

    @rule(member=MEMBERS, queues=QUEUES, times=st.integers(2, 4), every_s=st.sampled_from([RENEWAL_S, 9]))
    def keep_renewing(self, member, queues, times, every_s):
        """Ask for the same locks again and again. A master writes no record for most renewals."""
        for _ in range(times):
            self.lock(member, "g", queues, every_s)

    @situation(member=["ann"], meanwhile=["others come and go", "the log expires"], every_s=[LEASE_S - 5, RENEWAL_S], how=["promotion"])
    @rule(
        member=MEMBERS,
        meanwhile=st.sampled_from(["others come and go", "the log expires"]),
        every_s=st.sampled_from([LEASE_S - 5, RENEWAL_S]),
        how=CHANGES,
    )
    def renew_for_more_than_a_lease(self, member, meanwhile, every_s, how):
        """The record of the first grant becomes too old for the next master, or is deleted. A busy member renews late."""
        while self.broker.store.max_phy < LONG_LOG_BYTES:
            self.fill_a_file()
        for number in range(int(LOCK_S // RENEWAL_S) + 2):
            if meanwhile == "the log expires":
                self.run(self.expire_the_log)
            else:
                self.lock("cat", f"other-{number}", [0], pause_s=0)
            self.lock(member, "g", QUEUE_IDS, every_s)
        self.change_the_master(how, "dan", pause_s=0)

    @precondition(lambda self: self.queue_ids == QUEUE_IDS and locks.LOCKS_MAX > FEW_LOCKS)
    @rule(member=MEMBERS, rival=MEMBERS, pause_s=PAUSES_S)
    def lock_a_large_topic(self, member, rival, pause_s):
        """The locks need several records. The broker then looks for expired ones, which it does only in a large table."""
        self.queue_ids = MANY_QUEUE_IDS
        self.lock(member, "g", self.queue_ids, pause_s)
        self.lock(rival, "g", self.queue_ids, pause_s=0)

    @rule(member=MEMBERS, group=GROUPS, queues=QUEUES)
    def unlock(self, member, group, queues):
        """Release locks. The member may not hold them, as when its request comes late."""

        async def unlock():
            self.events.append(QueuesUnlocked(member, self.master, group, _named(queues), trio.current_time()))
            await (await self.connect()).ask(RequestCode.UNLOCK_BATCH_MQ, None, _request(member, group, queues))

        self.run(unlock)

    @rule(member=MEMBERS, queues=QUEUES, how=CHANGES)
    def release_before_a_change(self, member, queues, how):
        """The next master must know of the release, as it knows of the grant."""
        self.lock(member, "g", QUEUE_IDS, pause_s=0)
        self.unlock(member, "g", queues)
        self.change_the_master(how, "dan", pause_s=0)

    @precondition(lambda self: self.slave)
    @rule(member=MEMBERS, queues=QUEUES)
    def lock_with_an_old_route(self, member, queues):
        self.run(self.catch_up)
        self.run(self.ask_for, member, "g", queues, self.slave)

    # --- the brokers

    @rule()
    def fill_a_file(self):
        self.run(self.begin_a_new_file)

    @situation(drawn={"member": ["ann", "bob"]}, queues=[[2], [1, 2]], how=["promotion", "switch", "kill"])
    def lock_behind_a_blocked_write(self, member, queues, how):
        """The operating system holds one write of the log for a moment, and the record of the grant has no room behind it."""

        async def block():
            disk = self.host(self.master).disk
            other = await self.connect("other")
            with patch("trmq.log.commitlog.commit_log.HELD_BYTES_MAX", 0):
                async with trio.open_nursery() as nursery:
                    disk.hold = lambda: 0.4
                    nursery.start_soon(other.send, "Other", b"")
                    await trio.sleep(0.1)
                    disk.hold = None
                    await self.ask_for(member, "g", queues, self.master)

        self.run(self.catch_up)
        self.run(block)
        self.run(self.copy_the_locks)
        self.change_the_master(how, "dan", pause_s=0)

    @rule(how=CHANGES, rival=MEMBERS, pause_s=st.sampled_from([0, 0, 9, 22]))
    def change_the_master(self, how, rival, pause_s):
        """Change the master, and let a rival ask the new one for all queues."""

        self.run(self.change_master, how)
        self.run(trio.sleep, pause_s)
        self.lock(rival, "g", self.queue_ids, pause_s=0)

    async def recover(self):
        """A newcomer is refused what is held, and gets everything once the leases have ended."""
        for pause_s in (0, LOCK_S + 1):
            await trio.sleep(pause_s)
            await self.ask_for("newcomer", "g", self.queue_ids, self.master)

    # --- helpers

    async def promote_the_slave(self):
        former = self.master
        await super().promote_the_slave()
        self.events.append(BrokerStarted(former, "a", SLAVE_IDS[former], "SLAVE", sync_flush=False, at=trio.current_time()))
        self.events.append(BrokerStarted(self.master, "a", 0, "ASYNC_MASTER", sync_flush=False, at=trio.current_time()))

    async def ask_for(self, member, group, queues, node):
        """Ask a broker for locks, and note its answer. A grant counts from the request, because the broker's lease begins no earlier."""
        client = await self.connect(node=node)
        asked_at = trio.current_time()
        answer = await client.ask(RequestCode.LOCK_BATCH_MQ, None, _request(member, group, queues))
        granted = [] if answer.code else [queue.queue_id for queue in decode_body(answer.body, LockBatchResponseBody).lock_ok_mq_set]
        self.events.append(QueuesLocked(member, node, group, _named(granted), asked_at))
        if node == self.master:
            self.events.append(QueuesRefused(member, node, group, _named(queues) - _named(granted), asked_at))

    async def copy_the_locks(self):
        if self.slave:
            await self.catch_up()
            self.events.append(LocksCopied())


def _named(queue_ids):
    return frozenset(("T", queue_id) for queue_id in queue_ids)


def _request(member, group, queue_ids):
    queues = [WireQueue("a", queue_id, "T") for queue_id in queue_ids]
    return encode_body(LockBatchRequestBody(consumer_group=group, client_id=member, mq_set=queues))
