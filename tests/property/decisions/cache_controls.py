"""A consumer's `ProcessQueue` beside a plain list of its messages, while the application pauses it, seeks in it, and its lock runs out.

`consumer_cache.py` checks that no message is skipped. This checks the opposite too: nothing is held back or repeated without a reason.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from hypothesis.stateful import rule

from property.decisions.driver import Driver
from property.machine import SEEDS
from trmq.client.values.process_queue import CacheLimits, Lease, ProcessQueue, by_broker, caches_by_broker
from trmq.message import MessageQueue
from trmq_specs.delivery import CommitOffered, MessageAsked, PullConsidered

QUEUE = MessageQueue("T", "a", 0)
STEPS = 60
HOLDS = ("paused", "suspended", "closing")
LEASE_S = 20


class Pulled(NamedTuple):
    """What a cache needs of a message."""

    offset: int
    size: int
    phy_offset: int = 0
    store_ms: int = 0


class CacheControls(Driver):
    IN_THE_END = {
        "A commit names the first unfinished message": ("P-OFF-6",),
        "The earliest waiting message comes next": ("P-ALO-5",),
        "Pulls pause at the limits, and only there": ("P-ALO-6",),
    }
    CLAUSES = ("P-OFF-6", "P-ALO-5", "P-ALO-6")

    @rule(seed=SEEDS)
    def run_a_consumer(self, seed):
        rng = self.rng = Random(seed)
        self.limits = CacheLimits(rng.choice([1000, 6, 3]), rng.choice([1000, 60, 25]), rng.choice([2000, 8, 3, None]))
        self.orderly = rng.random() < 0.4
        self.open_cache(rng.choice([0, 1000]))
        frequent = [self.pull, self.deliver, self.deliver, self.finish, self.finish, self.put_back]
        for step in rng.choices([*frequent * 3, self.hold, self.let_time_pass, self.seek, self.lose_the_queue], k=STEPS):
            step()
            self.look()

    def open_cache(self, offset):
        options = {"orderly": True} if self.orderly else {}
        self.cache = ProcessQueue(QUEUE, offset, self.limits, **options)
        self.pulled_to = offset
        self.waiting = {}
        self.in_hand = {}
        self.holds = set()
        self.puller_sleeps = False
        self.renew_lease()

    @property
    def unfinished(self):
        return self.waiting | self.in_hand

    def look(self):
        """The puller sleeps while the cache is full. The commit goes the way of the group's commits, through the caches by broker."""
        for cache in caches_by_broker([self.cache], _home).get("a", [None]):
            self.note_commit(cache)
        if not self.puller_sleeps and self.cache.full:
            self.puller_sleeps = True
            self.cache.on_room = self.wake_puller
        cached = [message.size for message in self.unfinished.values()]
        span = self.pulled_to - min(self.unfinished, default=self.pulled_to)
        limits = self.limits
        self.events.append(
            PullConsidered(len(cached), limits.messages_max, sum(cached), limits.bytes_max, span, limits.span_max, self.puller_sleeps)
        )

    def wake_puller(self):
        self.puller_sleeps = False

    def note_commit(self, cache, sought=None):
        is_due = cache is not None and cache.queue in by_broker([cache.queue], _home).get("a", ())
        self.events.append(CommitOffered(cache.commit_offset if is_due else None, tuple(self.unfinished), self.pulled_to, sought))

    # --- the puller

    def pull(self):
        """A filter may leave messages out, except in an orderly queue."""
        if not self.puller_sleeps:
            offsets = range(self.pulled_to, self.pulled_to + self.rng.randint(1, 4))
            messages = [Pulled(offset, self.rng.choice([5, 10, 15])) for offset in offsets if self.orderly or self.rng.random() < 0.8]
            self.cache.add(messages, offsets.stop)
            self.waiting |= {message.offset: message for message in messages}
            self.pulled_to = offsets.stop

    # --- the application

    def deliver(self):
        cache = self.cache
        is_held_back = bool(self.holds) or (self.orderly and (bool(self.in_hand) or max(self.ages_s) >= LEASE_S))
        may_deliver = cache.has_next and (not cache.orderly or cache.lease.holds(self.ages_s[0], 1000 * self.ages_s[1]))
        message = cache.pending.popleft() if may_deliver and cache.pending else None
        got = -1 if may_deliver and message is None else message and message.offset
        self.events.append(MessageAsked(tuple(self.waiting), is_held_back, got))
        if message is not None:
            cache.busy = cache.orderly
            self.hand_out(message)

    def hand_out(self, message):
        self.waiting.pop(message.offset, None)
        self.in_hand[message.offset] = message

    def take_from_handler(self):
        return self.in_hand.pop(self.rng.choice(list(self.in_hand)))

    def finish(self):
        """An application may ack twice, and a late copy of the message may come after that."""
        if self.in_hand:
            message = self.take_from_handler()
            self.cache.renew(message)
            counted = [self.cache.finish(message) for _ in range(self.rng.randint(1, 2))]
            assert counted[0], "the first ack counts"
            assert not any(counted[1:]), "a second ack does not count"
            self.cache.renew(message)
            self.free()

    def free(self):
        """A release of the queue waits for this moment."""
        woken = []
        self.cache.on_idle.append(lambda: woken.append(True))
        self.cache.free()
        assert woken, "a release of the queue would wait for ever"

    def put_back(self):
        """A call is cancelled, and its caller may ask for the message again: while it waits, or when another handler has it."""
        if self.in_hand:
            message = self.take_from_handler()
            self.cache.put_back(message)
            self.waiting[message.offset] = message
            if self.rng.random() < 0.5:
                self.take_again(self.rng.choice(list(self.unfinished.values())))

    def take_again(self, message):
        again = self.cache.take_again(message)
        waiting = (message.offset,) if message.offset in self.waiting else ()
        self.events.append(MessageAsked(waiting, is_held_back=self.orderly, got=again and again.offset))
        if again is not None:
            self.hand_out(again)

    def hold(self):
        """Hold the queue back for one of the reasons, and let it go on."""
        reason = self.rng.choice(HOLDS)
        setattr(self.cache, reason, True)
        self.holds.add(reason)
        self.deliver()
        setattr(self.cache, reason, False)
        self.holds.clear()

    def seek(self):
        """The new cache takes over the messages that handlers still have."""
        offset = max(self.in_hand, default=self.pulled_to) + self.rng.randint(1, 3)
        self.cache.sought = offset
        self.note_commit(self.cache, sought=offset)
        begun = [message for message in self.cache.unfinished() if message.offset in self.in_hand]
        in_hand = self.in_hand
        self.open_cache(offset)
        self.cache.inherit(begun)
        self.cache.busy = self.orderly and bool(in_hand)
        self.in_hand = in_hand

    # --- the group

    def renew_lease(self):
        self.cache.lease = Lease(LEASE_S, 1000 * LEASE_S)
        self.ages_s = [0, 0]

    def let_time_pass(self):
        """The age of the lease differs on the two clocks if the machine was suspended, or if the wall clock was set back."""
        self.ages_s = self.rng.choices([1, LEASE_S - 1, LEASE_S + 1], k=2)
        self.deliver()
        self.renew_lease()

    def lose_the_queue(self):
        """The handlers go on. Only in an orderly queue does their work still count for the last commit."""
        cache = self.cache
        cache.drop()
        self.events.append(PullConsidered(0, 1, 0, 1, 0, None, self.puller_sleeps or cache.full))
        for message in list(self.in_hand.values()):
            if self.rng.random() < 0.3:
                cache.put_back(message)
                continue
            assert not cache.finish(message), "an ack in a dropped queue does not count"
            if self.orderly and min(self.unfinished) == message.offset and message.offset + 1 in (*self.unfinished, self.pulled_to):
                del self.in_hand[message.offset]
            elif self.orderly:
                break  # a seek has left a gap behind this message
        else:
            self.note_commit(cache)
        cache.free()
        self.events.append(MessageAsked((), is_held_back=False, got=cache.pending[0].offset if cache.has_next else None))
        self.open_cache(self.pulled_to)


def _home(queue):
    return queue.broker_name
