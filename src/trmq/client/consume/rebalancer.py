"""`Rebalancer`: shares a topic's queues among the members of a group, and takes this member's share.

Here a *round* is one rebalance. It asks the masters for the members and applies a strategy of `route.rebalance`. It releases the lost
queues and starts the new ones: first the lock (if orderly), then the start offset. Brokers are asked in parallel, so a silent broker does
not delay the queues of the others.

A round runs every 20 s. It runs at once when the members or a route change, or a broker returns. An unfinished round is repeated after 1 s,
and that pause doubles up to 20 s.

Source: `RebalanceImpl`, `RebalancePushImpl`; ref:client#5.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

import trio

from trmq.client.core.first_routes import NEW_TOPIC_S
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_each, ask_together, log_level
from trmq.client.core.routes import TopicRoute
from trmq.client.values.delivery import Delivery
from trmq.client.values.options import ConsumerOptions
from trmq.client.values.process_queue import ProcessQueue, by_broker, caches_by_broker
from trmq.errors import RouteNotFound, TrmqError
from trmq.message import RETRY_PREFIX, MessageQueue

from .assignment import Assignment, AssignmentListener
from .group_members import group_members
from .queue_locks import LockKeeper

logger = logging.getLogger("trmq.client")

REVIEW_PAUSE = 1.0
"""Seconds to pause after `_go_back` has failed. Each try starts a round, and without the pause each round would start a try."""
NAMED_MAX = 20
"""The most queues that a log line names."""
REBALANCE = 20.0
"""Seconds between two rounds while nothing changes."""
UNSETTLED = 1.0
"""Seconds before the first repetition of an unfinished round."""
OPENING = 1.0
"""Opening a consumer waits for the start offsets, but stops waiting when none arrives for this many seconds."""

Strategy = Callable[[Sequence[MessageQueue], Sequence[str], str], Sequence[MessageQueue]]


class Rebalancer:
    """Decides which queues one consumer holds, and adds them to its `Assignment` or releases them."""

    def __init__(
        self, instance: Instance, options: ConsumerOptions, assignment: Assignment, strategy: Strategy, consumer: AssignmentListener
    ) -> None:
        self._instance = instance
        self._options = options
        self._assignment = assignment
        self._strategy = strategy
        self._consumer = consumer
        self._subscriptions = {subscription.topic: subscription for subscription in consumer.subscriptions}
        self._frozen = False
        self._missing: set[str] = set()
        """Topics without a route. The log names each once."""
        self._first_missed: dict[str, float] = {}
        """Topic -> when the name server first said that the topic does not exist."""
        self._logged: dict[str, tuple[MessageQueue, ...]] = {}
        """Topic -> the queues that `_log_queues` has logged last."""
        self.first_round = trio.Event()
        """Set when the first round has ended, with or without success, or when the consumer closes."""
        self.shared: set[str] = set()
        """The topics of which this member has had its whole share at some time."""

    async def begin(self) -> None:
        """Wait for the first round, which finds the start offsets. Stop waiting when no queue has been added for `OPENING` seconds."""
        known = -1
        while known < len(self._assignment.caches) and not self.first_round.is_set():
            known = len(self._assignment.caches)
            with trio.move_on_after(OPENING):
                await self.first_round.wait()
        self._assignment.start_offsets.opening = False

    def freeze(self) -> None:
        """The consumer is closing: take no new queues. Locks are renewed until the queues are handed over."""
        self._frozen = True
        self.first_round.set()

    async def run(self, nursery: trio.Nursery) -> None:
        """Rebalance until cancelled. Tasks in `nursery` release the orderly queues."""
        if self._options.orderly:
            nursery.start_soon(LockKeeper(self._assignment.locks, self._assignment).run)
        pause = UNSETTLED
        wanted = self._assignment.rebalance_wanted
        while not self._frozen:
            wanted.clear()
            await self._release_revoked(nursery)
            settled = True
            for topic in self._subscriptions:
                settled = await self._round(topic, nursery) and settled
            self.first_round.set()
            with trio.move_on_after(REBALANCE if settled else pause) as period:
                await wanted.wait()
            pause = UNSETTLED if settled or not period.cancelled_caught or wanted.is_set() else min(2 * pause, REBALANCE)

    async def _round(self, topic: str, nursery: trio.Nursery) -> bool:
        """Rebalance one topic. Returns False if the share is unknown or not completely taken, so that the round is repeated soon."""
        route = await self._route(topic)
        if route is None or (mine := await self._share(route)) is None:
            return False
        held = {queue for queue in self._assignment.caches if queue.topic == topic}
        new = [queue for queue in mine if queue not in held]
        if lost := [self._assignment.caches[queue] for queue in sorted(held - set(mine))]:
            await self._give_up(lost, nursery)
        if self._options.orderly:
            self._unlock_unused(topic, mine, nursery)
        settled = not new or await self._take(topic, new)
        if settled and not self._frozen:
            self.shared.add(topic)
        # A broker that was down may know that the group is older than it seemed. Then a queue has started behind unread messages.
        if self._assignment.start_offsets.may_be_late(topic, len(route.brokers)):
            nursery.start_soon(self._review, topic, nursery)
        self._log_queues(topic, len(route.subscribe))
        # A queue of our share that is still being released has to be taken again in a later round.
        return settled and not (self._assignment.leaving.keys() & set(mine))

    async def _give_up(self, caches: Sequence[ProcessQueue[Delivery]], nursery: trio.Nursery) -> None:
        """Release these queues. If the application has callbacks, `on_revoked` comes first, and a later round releases them."""
        notices = self._consumer.notices
        if not notices.watches(caches[0].queue):
            await self._assignment.release(caches, nursery)
            return
        some = caches_by_broker((cache for cache in caches if not notices.is_leaving(cache.queue)), self._instance.home)

        async def revoke(name: str) -> None:
            # Without a lock, the next owner starts now, at the group's offset. So this commit does not wait for the callback.
            await self._assignment.commit(some[name], confirmed=True)
            self._consumer.revoke([cache.queue for cache in some[name] if cache.queue in self._assignment.caches])

        await ask_each(some, revoke)

    async def _release_revoked(self, nursery: trio.Nursery) -> None:
        """Release the queues whose `on_revoked` has ended. One that is in this member's share again is then taken anew."""
        if revoked := [cache for queue, cache in self._assignment.caches.items() if self._consumer.notices.is_revoked(queue)]:
            await self._assignment.release(revoked, nursery)

    async def _route(self, topic: str) -> TopicRoute | None:
        """The topic's route, or None if the query fails. Logs a missing or unreadable topic."""
        try:
            route = await self._instance.route(topic)
        except TrmqError as error:
            self._no_route(topic, error)
            return None
        if not route.subscribe:
            self._consumer.stall_warnings.unreadable(topic)
        if topic in self._missing:
            self._missing.discard(topic)
            logger.info("topic %s exists now", topic)
        return route

    async def _share(self, route: TopicRoute) -> Sequence[MessageQueue] | None:
        """This member's share of the queues, or None while the members are unknown."""
        if self._options.broadcasting:
            return route.subscribe
        members = await group_members(self._instance, self._options.group, route, self._consumer.stall_warnings.conflict)
        if members is None:
            return None
        me = self._instance.client_id
        # A broker has refused this client's heartbeat, so the client is no member and gets no queue. The warning has the reason.
        if me not in members and (refusal := self._instance.health.refusal(self._options.group)):
            self._consumer.stall_warnings.left_out(refusal)
        elif not members:
            self._consumer.stall_warnings.unknown()
        if not members:
            return None
        return self._strategy(sorted(route.subscribe), sorted(members), me) if me in members else ()

    def _log_queues(self, topic: str, count: int) -> None:
        """Log which queues this consumer has, when that has changed."""
        mine = tuple(sorted(queue for queue in self._assignment.caches if queue.topic == topic))
        if mine == self._logged.get(topic, ()) or topic.startswith(RETRY_PREFIX):
            return
        self._logged[topic] = mine
        names = " ".join(f"{queue.broker_name}/{queue.queue_id}" for queue in mine[:NAMED_MAX])
        if len(mine) > NAMED_MAX:
            names += " ..."
        logger.info("group %s: %d of %d queues of %s are consumed here: %s", self._options.group, len(mine), count, topic, names or "none")

    def _no_route(self, topic: str, error: TrmqError) -> None:
        """Log a failed route query. A topic that stays missing for `NEW_TOPIC_S` gets one warning, unless it is a retry topic."""
        if topic.startswith(RETRY_PREFIX):
            logger.debug("no queues of %s yet: %s", topic, error)
        elif isinstance(error, RouteNotFound) and topic not in self._missing:
            now = trio.current_time()
            # A send may have just created the topic, and the name servers learn that a moment later.
            if now < self._first_missed.setdefault(topic, now) + NEW_TOPIC_S:
                return
            self._missing.add(topic)
            logger.warning("topic %s does not exist (yet); the consumer of group %s waits for it", topic, self._options.group)
        else:
            logger.log(
                logging.DEBUG if topic in self._missing else log_level(error),
                "no queues of %s yet: %s; the consumer tries again by itself",
                topic,
                error,
            )

    def _unlock_unused(self, topic: str, mine: Iterable[MessageQueue], nursery: trio.Nursery) -> None:
        """Unlock the queues that went to another member before this one started them."""
        used = {*mine, *self._assignment.caches, *self._assignment.leaving}
        unused = [queue for queue in self._assignment.locks.asked if queue.topic == topic and queue not in used]
        for some in by_broker(unused, self._instance.home).values():
            nursery.start_soon(self._assignment.locks.give_back, some)

    async def _take(self, topic: str, queues: Sequence[MessageQueue]) -> bool:
        """Take the queues, and say whether all are ours now. A broker's queues start as soon as that broker has answered."""
        free = by_broker((queue for queue in queues if queue not in self._assignment.leaving), self._instance.home)
        there = [name for name in free if self._assignment.can_ask(topic, name)]
        taken, failures = await ask_each(there, lambda name: self._take_of_one(topic, free[name]))
        for name, error in failures.items():
            logger.log(
                log_level(error),
                "the queues of %s at broker %s are not consumed here yet: %s; the consumer tries again by itself",
                topic,
                name,
                error,
            )
        return sum(len(free[name]) for name in there if taken.get(name)) == len(queues)

    async def _take_of_one(self, topic: str, queues: Sequence[MessageQueue]) -> bool:
        """Take queues of one broker, and say whether all are ours now. Raises the first `ConnectionLost` or `RequestTimeout`."""
        assignment = self._assignment
        lease = self._assignment.locks.lease()
        free = await assignment.locks.take(queues) if self._options.orderly else set(queues)
        settled = len(free) == len(queues)

        async def take(queue: MessageQueue) -> None:
            nonlocal settled
            if (start := await self._start_offset(queue)) is None:
                settled = False
            elif not self._frozen:
                self._consumer.notices.taken(queue)
                self._consumer.gained(assignment.add(queue, start, lease), self._subscriptions[topic])

        try:
            await ask_together([queue for queue in queues if queue in free], take)
            if not self._frozen:
                await self._commit_new(queues)
        finally:  # the broker may have answered for some of the queues
            self._consumer.notices.announce(queues)
        return settled

    async def _start_offset(self, queue: MessageQueue) -> int | None:
        """Find the queue's start offset. None if the broker refuses. Raises `ConnectionLost`, `RequestTimeout`.

        If a reset arrives during the query, its offset is returned instead. `Assignment.drop_moved` puts it into `taking`.
        """
        self._assignment.taking[queue] = None
        try:
            start = await self._assignment.start_offsets.find(queue)
        except NO_ANSWER:
            raise
        except TrmqError as error:
            logger.info(
                "the start offset of %s is unknown, so this consumer does not read the queue yet, and asks again at the next rebalance: %s",
                queue,
                error,
            )
            return None
        finally:
            moved = self._assignment.taking.pop(queue)
        return start if moved is None else moved

    async def _commit_new(self, queues: Sequence[MessageQueue]) -> None:
        """Commit the start offsets that this member chose itself. Otherwise the next owner would choose again, and skip messages."""
        new = self._assignment.start_offsets.new.intersection(queues)
        caches = self._assignment.caches
        self._assignment.start_offsets.new -= new
        await self._assignment.commit([caches[queue] for queue in sorted(new & caches.keys())], confirmed=True)

    async def _review(self, topic: str, nursery: trio.Nursery) -> None:
        """Ask the brokers again since when the group consumes the topic, and rewind the queues that this member has started too late.

        `begun` has two values for each queue: its start offset (`began`), and the time from which that offset was found (`for_ms`).
        """
        assignment = self._assignment
        starts = self._assignment.start_offsets
        since_ms = await starts.refresh_since_ms(topic)
        begun = starts.begun.get(topic, {})
        for queue, (began, for_ms) in list(begun.items()):
            if since_ms is None or since_ms >= for_ms or queue not in assignment.caches:
                continue
            with suppress(TrmqError):  # the next round tries again
                offset = await starts.since(queue, since_ms)
                # During the query, a reset or another review has changed the queue's start, or the queue was released.
                if begun.get(queue) != (began, for_ms) or queue not in assignment.caches:
                    continue
                if offset < began:
                    logger.warning(
                        "%s started at offset %d, but its group subscribed earlier: the consumer goes back to %d, "
                        "so that it misses no message",
                        queue,
                        began,
                        offset,
                    )
                    for cache in assignment.drop_moved({queue: offset}):
                        nursery.start_soon(self._go_back, cache, offset, (began, for_ms))
                begun[queue] = min(offset, began), since_ms

    async def _go_back(self, cache: ProcessQueue[Delivery], offset: int, before: tuple[int, int]) -> None:
        """Commit the earlier `offset` for a queue that `_review` has dropped, so that a round takes the queue again from there.

        If the commit fails, the queue's entry in `begun` is restored to `before`.
        """
        if not await self._assignment.resume_at(cache, offset):
            await trio.sleep(REVIEW_PAUSE)
            begun = self._assignment.start_offsets.begun[cache.queue.topic]
            if cache.queue in begun:  # no reset has moved the queue meanwhile, so the next round tries again
                begun[cache.queue] = before
