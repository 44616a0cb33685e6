"""The window against duplicates: the ring `KeyWindow` alone, and a broker's window across restarts, promotions and lost tails."""

from __future__ import annotations

import errno
from itertools import count
from unittest.mock import patch

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.broker_pair import BrokerPair
from property.machine import SEEDS, Machine
from simulated.broker.timed import messages
from trmq.common import key_window
from trmq.common.key_window import ABSENT, KeyWindow
from trmq_specs.history import BrokerRemembers, BrokerStarted, History, LogRecord, LogSnapshot, SendAnswered, SendAttempted, SendReceived

PROMISES = {"A retry within the window is stored once": ("P-ONCE-1",), "An answer names a record of its message": ("P-ONCE-2",)}
WINDOW_S, BROKER_WINDOW_S = 10, 30
FILE_BYTES = 1 << 16
TRIES_MAX = 15
QUEUE = "T", 0
HASHES = [high << 40 | low for high in (-3, 0, 5, 9) for low in (0, 1, 2)]
"""They share three slots."""


class Ring(Machine):
    """A list is the log. A value of the window is an index of that list, and nothing checks a candidate."""

    ALWAYS, IN_THE_END, CLAUSES = {}, PROMISES, ("P-ONCE-1", "P-ONCE-2")

    @initialize(size=st.sampled_from([7, 1, 2, 4]))
    def start(self, size):
        self.window, self.log, self.now = KeyWindow(size, WINDOW_S), [], 0
        self.latest, self.numbers, self.lost = {}, count(), set()
        self.events = [BrokerStarted("a", "a", 0, "ASYNC_MASTER", False), BrokerRemembers("a", size, WINDOW_S)]

    @rule(hashes=st.lists(st.sampled_from(HASHES), min_size=1, max_size=5))
    def send(self, hashes):
        """A new message takes the place of an older one with its key."""
        for hashed in hashes:
            id = self.latest[hashed] = f"m{next(self.numbers)}"
            self.window.remove(hashed)
            self.receive(id, hashed)

    @rule(back=st.integers(0, 6))
    def retry(self, back):
        for hashed in [hashed for hashed, id in self.latest.items() if id in self.log[-1 - back :][:1]]:
            self.receive(self.latest[hashed], hashed)

    @rule(seconds=st.sampled_from([0, 3, 6, 9]))
    def stamp_and_wait(self, seconds):
        self.window.stamp(self.now)
        self.now += seconds
        self.window.expire(self.now)

    @rule(many=st.integers(1, 3))
    def truncate(self, many):
        """The lost messages still count for the window's size. Their producers have given up."""
        end = max(0, len(self.log) - many)
        self.lost.update(self.log[end:])
        del self.log[end:]
        with patch.object(key_window, "REMOVED_AT_ONCE", 2):
            while self.window.take_back(end):
                pass
        for hashed in [hashed for hashed, id in self.latest.items() if id in self.lost]:
            del self.latest[hashed]
            self.receive(f"m{next(self.numbers)}", hashed)  # a stale entry would answer it with another message's place

    def receive(self, id, hashed):
        self.events += [SendAttempted(id, "p", "a", 0), SendReceived(id, "a", at=self.now)]
        if self.window.add(hashed, len(self.log)):
            self.log.append(id)
        if (place := self.window.find(hashed)) == ABSENT:  # a broker stores a message without a candidate
            place = len(self.log)
            self.log.append(id)
        self.events.append(SendAnswered(id, "a", "OK", end=place + 1))

    def heal(self):
        for back in range(self.window.size):
            self.retry(back)

    def history(self):
        events = [one for one in self.events if not (isinstance(one, SendAnswered) and one.id in self.lost)]
        records = tuple(LogRecord(id, QUEUE, place, place, 1, 0) for place, id in enumerate(self.log))
        return History((*events, LogSnapshot("a", "a", 0, 0, b"", records)))


class BrokerWindow(BrokerPair):
    """The history leaves out the sends of a lost tail. So the window must again have the older keys, which those had pushed out."""

    ALWAYS, IN_THE_END, CLAUSES = {}, PROMISES, ("P-ONCE-1", "P-ONCE-2")

    @initialize(seed=SEEDS, has_slave=st.sampled_from([True, True, False]), keys=st.sampled_from([6, 3, 100]))
    def start(self, seed, has_slave, keys):
        self.keys, self.numbers, self.sent = keys, count(), []
        window = {"duplicate_window_keys": keys, "duplicate_window_ms": BROKER_WINDOW_S * 1000}
        self.open(seed, has_slave=has_slave, mapped_file_size_commit_log=FILE_BYTES, flush_interval_commit_log=60_000, **window)
        self._trio.stack.enter_context(patch.object(key_window, "REMOVED_AT_ONCE", 1))
        self.send(2, 0, reuses_a_key=False)

    def note_start(self, started):
        self.events += [started, BrokerRemembers(started.node, self.keys, BROKER_WINDOW_S)]

    @rule(many=st.integers(1, 4), size=st.sampled_from([0, FILE_BYTES * 2 // 5]), reuses_a_key=st.booleans())
    def send(self, many, size, reuses_a_key):
        """A large record may go to the next file. A Java program may change a message, and send it under the same key."""
        for _ in range(many):
            id = f"m{next(self.numbers)}"
            key = self.sent.pop()[1] if reuses_a_key and self.sent else id
            self.sent.append((id, key, size))
            self.run(self.try_once, id, key, size)

    @rule(back=st.integers(0, 5))
    def retry(self, back):
        if self.sent:
            self.run(self.try_once, *self.sent[-1 - back % len(self.sent)])

    @rule(back=st.integers(0, 2))
    def meet_a_full_disk(self, back):
        """The disk refuses one write. That send is tried until it is stored, and then once more."""

        async def refuse(id):
            self.host(self.master).disk.fail("write", errno.ENOSPC, path="commitlog/*")
            client = await self.connect()
            for _ in range(TRIES_MAX):
                if not (await client.send("T", id.encode(), {"UNIQ_KEY": id})).code:
                    break
                await trio.sleep(1)

        id = f"m{next(self.numbers)}"
        self.events += [SendAttempted(id, "p", "a", 0), SendReceived(id, self.master, at=trio.current_time())]
        self.run(refuse, id)
        self.sent.append((id, id, 0))
        self.retry(0)
        self.retry(back)

    @rule(seconds=st.sampled_from([0.2, 4, WINDOW_S]))
    def let_time_pass(self, seconds):
        self.run(trio.sleep, seconds)

    @rule(how=st.sampled_from(["kill", "close", "switch"]), back=st.integers(0, 2))
    def restart_or_switch(self, how, back):
        self.look()
        if how != "switch":
            self.run(self.restart, self.master, how)
        elif self.slave:
            self.run(self.switch_roles)
        self.retry(back)

    @rule(lost=st.sampled_from([0, 1, 6]), stored=st.integers(0, 2), former_takes_over=st.booleans(), back=st.integers(0, 2))
    def lose_a_tail(self, lost, stored, former_takes_over, back):
        """A former master that only gives up its role keeps its window, and must fit it to its truncated log."""
        self.run(self.begin_a_tail)
        kept = len(self.sent)
        self.send(lost, 0, reuses_a_key=False)
        self.look()
        if self.slave:
            self.run(self.depose_master)
        else:
            self.run(self.restart, self.master, "power", "none")
        gone = {id for id, _, _ in self.sent[kept:]} - {self.id_of(one) for one in messages(self.broker)}
        self.events = [one for one in self.events if getattr(one, "id", None) not in gone]
        self.send(stored, 0, reuses_a_key=False)
        if former_takes_over and self.slave:
            self.run(self.switch_roles)
        self.retry(back + lost + stored)

    @precondition(lambda self: self.slave and self.keys < 100)
    @rule()
    def lose_a_whole_window(self):
        """The lost tail has pushed all older keys out of the former master's window. It takes over again, and needs them."""
        self.send(self.keys, 0, reuses_a_key=False)
        self.lose_a_tail(lost=self.keys, stored=0, former_takes_over=True, back=1)

    async def recover(self):
        for message in self.sent[-3:]:
            await self.try_once(*message)
        self.look()

    # --- helpers

    async def try_once(self, id, key, size):
        client = await self.connect()
        self.events += [SendAttempted(id, "p", "a", 0), SendReceived(id, self.master, at=trio.current_time())]
        answer = await client.send("T", id.encode().ljust(size), {"UNIQ_KEY": key})
        assert not answer.code, answer.remark
        named = messages(self.broker)[int(answer.ext["queueOffset"])]
        self.events.append(SendAnswered(id, self.master, "OK", end=named.phy_offset + named.size))

    @staticmethod
    def id_of(message):
        return message.body.decode().strip()

    def look(self):
        records = (LogRecord(self.id_of(one), QUEUE, one.queue_offset, one.phy_offset, one.size, 0) for one in messages(self.broker))
        self.events.append(LogSnapshot(self.master, "a", len(self.events), 0, b"", tuple(records)))
