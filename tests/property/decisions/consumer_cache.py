"""A consumer's `ProcessQueue` alone. Handlers finish their messages in any order or give them back, and the queue changes its member."""

from __future__ import annotations

from itertools import count
from typing import NamedTuple

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.machine import Machine
from trmq.client.values.process_queue import CacheLimits, ProcessQueue
from trmq.message import MessageQueue
from trmq_specs.delivery import QUIET_S, MessageAsked
from trmq_specs.history import ConsumerJoined, FinalRead, History, MessageDelivered, MessageHandled, OffsetCommitted, SendAnswered

QUEUE, BROKER, GROUP = ("T", 0), "a", "g"
MESSAGES, MESSAGE_BYTES = 12, 10
LIMITS = st.builds(
    CacheLimits,
    messages_max=st.sampled_from([1000, 3, 1]),
    bytes_max=st.sampled_from([1000, 2 * MESSAGE_BYTES]),
    span_max=st.sampled_from([2000, 2, None]),
)


class Pulled(NamedTuple):
    """What a cache needs of a message."""

    offset: int
    size: int = MESSAGE_BYTES
    phy_offset: int = 0
    store_ms: int = 0


class ConsumerCache(Machine):
    ALWAYS = {"No commit passes an unfinished message": ("P-OFF-2",), "No message is left out": ("P-ALO-2",)}
    IN_THE_END = {"A full cache makes room again": ("P-ALO-1",)}
    CLAUSES = ("P-OFF-2", "P-ALO-2", "P-ALO-1", "P-ALO-5")

    @initialize(limits=LIMITS, orderly=st.booleans())
    def start(self, limits, orderly):
        self.limits = limits
        self.orderly = orderly
        self.events = [SendAnswered(f"m{offset}", BROKER, "OK") for offset in range(MESSAGES)]
        self.members = count()
        self.committed = 0
        self.in_hand = []
        """The messages that handlers have, each with its cache. That of a former member is dropped."""
        self.take_the_queue()
        self.pull(4)
        self.deliver(3)

    def history(self):
        return History(tuple(self.events))

    @rule(most=st.integers(1, 4))
    def pull(self, most):
        """A puller that has found the cache full waits until it is woken."""
        cache = self.cache
        if cache.on_room is None and cache.full:
            cache.on_room = lambda: None
        if cache.on_room is None:
            end = min(cache.pull_offset + most, MESSAGES)
            cache.add([Pulled(offset) for offset in range(cache.pull_offset, end)], end)

    @rule(most=st.integers(1, 3))
    def deliver(self, most):
        for _ in range(most):
            if self.cache.has_next:
                self.cache.busy = self.orderly
                waiting = tuple(one.offset for one in self.cache.pending)
                message = self.cache.pending.popleft()
                self.events.append(MessageAsked(waiting, is_held_back=False, got=message.offset))
                self.hand_out(message)

    @precondition(lambda self: self.in_hand)
    @rule(which=st.integers(0, 3), times=st.sampled_from([1, 1, 2]))
    def finish(self, which, times=1):
        """An application may ack a message twice."""
        cache, message = self.in_hand.pop(which % len(self.in_hand))
        self.events.append(MessageHandled(self.member, GROUP, f"m{message.offset}", QUEUE, BROKER, message.offset, good=True))
        for _ in range(times):
            cache.finish(message)
        cache.free()
        self.commit(cache)

    @precondition(lambda self: self.in_hand)
    @rule(which=st.integers(0, 3), takes_it_again=st.booleans())
    def put_back(self, which, takes_it_again):
        cache, message = self.in_hand.pop(which % len(self.in_hand))
        cache.put_back(message)
        if takes_it_again and (again := cache.take_again(message)) is not None:
            self.hand_out(again)

    @rule(commits=st.booleans())
    def hand_the_queue_on(self, commits):
        """The former member's handlers go on."""
        self.cache.drop()
        if commits:
            self.commit(self.cache)
        self.take_the_queue()

    def heal(self):
        for _ in range(MESSAGES + 1):
            self.pull(1)
            while self.in_hand or self.cache.has_next:
                self.deliver(1)
                self.finish(0)
        self.events.append(FinalRead(tuple(f"m{offset}" for offset in range(MESSAGES)), at=QUIET_S))

    # --- helpers

    def take_the_queue(self):
        self.member = f"member-{next(self.members)}"
        self.events.append(ConsumerJoined(self.member, GROUP, self.orderly))
        self.cache = ProcessQueue(MessageQueue("T", BROKER, 0), self.committed, self.limits, orderly=self.orderly)

    def hand_out(self, message):
        self.in_hand.append((self.cache, message))
        self.events.append(MessageDelivered(self.member, f"m{message.offset}", QUEUE, BROKER, message.offset))

    def commit(self, cache):
        self.committed = cache.commit_offset
        self.events.append(OffsetCommitted(GROUP, BROKER, QUEUE, self.committed))
