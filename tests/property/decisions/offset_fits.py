"""`offset_fit` on the store of a restarted broker, with offsets of each origin: its own, Apache's, or a copy of an earlier log."""

from __future__ import annotations

from itertools import product
from random import Random
from unittest.mock import patch

from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from property.decisions.broker_pair import BrokerPair
from property.machine import SEEDS
from trmq.broker.membership.roles import offset_fit
from trmq.broker.tables import offsets
from trmq_specs.delivery import OffsetFitted

QUEUES = list(product(("T", "U"), range(4)))
GROUPS = ("g", "h")
FILE_BYTES = 1 << 13


class OffsetFits(BrokerPair):
    ALWAYS = {}
    IN_THE_END = {"No offset is beyond its queue, and no other is lowered": ("P-OFF-5",)}
    CLAUSES = ("P-OFF-5",)

    @initialize(seed=SEEDS, few_queues=st.sampled_from([0, offset_fit.FEW_QUEUES]))
    def start(self, seed, few_queues):
        """With more than `few_queues` unopened queues, the broker reads the log to find the new ones."""
        self.rng = Random(seed)
        self.open(seed, has_slave=False, mapped_file_size_commit_log=FILE_BYTES)
        self._trio.stack.enter_context(patch.object(offset_fit, "FEW_QUEUES", few_queues))
        self.ends = dict.fromkeys(QUEUES, 0)
        self.fitted = {}
        self.began_at = {}
        """The log offset of each queue's first message."""
        self.run(self.store, [("T", 0), ("U", 0), ("T", 0)])

    @rule(how=st.sampled_from(["close", "kill", "power"]), seed=SEEDS)
    def restart_and_fit(self, how, seed):
        async def restart():
            await self.store(self.rng.choices(QUEUES[:-1], k=self.rng.randint(1, 4)))
            for trusted in self.rng.sample(["none", "unopened", "unopened", "all"], 2):
                await self.secure()
                await self.restart(self.master, how)
                self.look()
                await self.store(self.rng.choices(QUEUES[:-1], k=self.rng.randint(0, 1)))
                await self.fit(trusted)

        self.rng = Random(seed)
        self.run(restart)

    async def recover(self):
        await self.secure()
        await self.restart(self.master, "kill")
        self.look()

    async def store(self, queues):
        """A large message now and then lets the earlier queues end below the recovery's start."""
        client = await self.connect()
        for topic, queue_id in queues:
            answer = await client.send(topic, bytes(self.rng.choice([1, 1, FILE_BYTES // 2])), queue_id=queue_id)
            assert not answer.code, answer.remark
            self.began_at.setdefault((topic, queue_id), int(answer.ext["msgId"][-16:], 16))
            self.ends[topic, queue_id] += 1

    async def fit(self, trusted):
        broker = self.broker
        self.commit(GROUPS, trusted)
        if trusted == "unopened" and self.rng.random() < 0.7:
            await offset_fit.compare_ahead(broker.offsets, broker.store.indexes)
            self.commit(GROUPS[:1], trusted)
        broker.metadata.mark(offsets.PATH)
        await broker.metadata.write_or_wait()
        log_end = self.rng.choice([None, None, broker.store.max_phy, self.rng.choice(list(self.began_at.values()))])
        broker.offsets.log_end = log_end
        before = self.offsets()
        await offset_fit.lower_offsets(broker.store, broker.offsets, broker.metadata, trusted=trusted, is_slave=self.rng.random() < 0.2)
        self.fitted = self.offsets()
        for (group, queue), offset in before.items():
            is_newer = log_end is not None and self.began_at.get(queue, log_end) >= log_end
            self.events.append(OffsetFitted(offset, self.ends[queue], is_newer, self.fitted[group, queue]))

    def commit(self, groups, trusted):
        """A trusted offset is within its queue. Any other may be beyond it."""
        unopened = self.broker.store.indexes.closed
        for group, queue in product(groups, QUEUES):
            end = self.ends[queue]
            is_trusted = end and (trusted == "all" or (trusted == "unopened" and queue in unopened))
            is_valid = is_trusted or self.rng.random() < 0.6
            self.broker.offsets.commit(group, *queue, self.rng.randint(0, end) if is_valid else end + self.rng.randint(1, 2))

    def offsets(self):
        return {(group, queue): self.broker.offsets.query(group, *queue) for group, queue in product(GROUPS, QUEUES)}

    def look(self):
        """The offsets of the last fit must have outlasted the restart."""
        for (group, queue), offset in self.fitted.items():
            self.events.append(OffsetFitted(offset, self.ends[queue], False, self.broker.offsets.query(group, *queue) or 0))
