"""The queue locks that an orderly consumer holds at the brokers.

A broker locks a queue for one member, until 60 s after that member's last request. A requested queue may be locked even if the answer was
lost or the queue was never used. So the consumer remembers each requested queue until it has unlocked it.

Source: `RebalanceImpl#lock`, `#unlockAll`, `RebalanceLockManager`; ref:client#6.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from typing import Protocol

import trio

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_each, log_level
from trmq.client.values.delivery import Delivery
from trmq.client.values.process_queue import FOR_EVER, Lease, ProcessQueue, caches_by_broker
from trmq.errors import ConnectionLost, TrmqError
from trmq.message import QUEUE_LOCK_MS, MessageQueue
from trmq.runtime.signals import Signal
from trmq.wire import fastjson
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import LockBatchRequestBody, WireQueue
from trmq.wire.codes import RequestCode
from trmq.wire.hand_over import NotTheMaster

logger = logging.getLogger("trmq.client")

RENEWAL = 20.0
"""Seconds between two renewals of the locks."""
AGAIN = 1.0
"""Seconds before a failed renewal or unlock is repeated."""
LEASE = QUEUE_LOCK_MS / 2000
"""A member may use a queue for this many seconds after it requested the lock. That is half of the lock's time at the broker."""
LATE = 1.0
"""A call of `was_paused` that is this many seconds late shows a pause of the process."""


class LockHolder(Protocol):
    """The owner of the queues whose locks `LockKeeper` renews."""

    def held(self) -> list[ProcessQueue[Delivery]]: ...
    def lock_renewed(self, cache: ProcessQueue[Delivery]) -> None: ...
    def lock_lost(self, cache: ProcessQueue[Delivery], nursery: trio.Nursery) -> None: ...
    def lock_not_renewed(self, cache: ProcessQueue[Delivery]) -> None:
        """The queue's broker did not answer the renewal."""
        ...


class QueueLocks:
    """Asks for the locks of one consumer group's queues and gives them back. Each call concerns the queues of one broker."""

    def __init__(self, instance: Instance, group: str) -> None:
        self._instance = instance
        self.home = instance.home
        self._group = group
        self._asked: dict[MessageQueue, object] = {}
        """Each requested queue, with a token of its last request. By the token, `give_back` sees that a queue was requested again."""
        self.renewal_wanted = Signal()
        self._due = FOR_EVER
        """Ends when the next call of `was_paused` is late."""
        self.frozen = False
        """The consumer is closing, so locks are no longer renewed."""

    def lease(self, seconds: float = LEASE) -> Lease:
        """The lease for locks that are requested now."""
        return Lease(trio.current_time() + seconds, self._instance.host.wall_ms() + seconds * 1000)

    def holds(self, lease: Lease) -> bool:
        return lease.holds(trio.current_time(), self._instance.host.wall_ms())

    def was_paused(self, again: float | None = None) -> bool:
        """Whether this call is late, because the process was stopped or the machine slept. `again`: seconds until the next call."""
        late = not self.holds(self._due)
        if late or again is not None:
            self._due = FOR_EVER if again is None else self.lease(again + LATE)
        return late

    @property
    def asked(self) -> list[MessageQueue]:
        """Queues that a broker may have locked for us."""
        return list(self._asked)

    async def take(self, queues: Iterable[MessageQueue]) -> set[MessageQueue]:
        """Lock or renew, and return the queues that are ours. Raises like `Instance.ask`, or `ConnectionLost` without a master."""
        wanted = list(queues)
        self._asked |= dict.fromkeys(wanted, object())
        locked: set[MessageQueue] = set()
        for address, some in self._by_master(wanted).items():
            answer = await self._instance.ask(address, RequestCode.LOCK_BATCH_MQ, {}, self._body(some))
            for found in fastjson.loads(answer.body).get("lockOKMQSet") or ():
                locked.add(MessageQueue(found["topic"], found["brokerName"], int(found["queueId"])))
        return locked

    async def give_back(self, queues: Iterable[MessageQueue], *, patient: bool = False) -> None:
        """Unlock those of `queues` that may be locked. If that fails, the broker frees them after 60 s.

        `patient`: repeat it during a failover, because an elected master inherits the locks."""
        tokens = {queue: self._asked[queue] for queue in queues if queue in self._asked}

        def not_taken_again() -> list[MessageQueue]:
            return [queue for queue, token in tokens.items() if self._asked.get(queue) is token]

        until = trio.current_time() + QUEUE_LOCK_MS / 1000
        while True:
            try:
                for address, some in self._by_master(not_taken_again()).items():
                    await self._instance.ask(address, RequestCode.UNLOCK_BATCH_MQ, {}, self._body(some))
            except TrmqError as error:
                if patient and isinstance(error, (*NO_ANSWER, NotTheMaster)) and trio.current_time() < until:
                    await trio.sleep(AGAIN)
                    continue
                logger.log(log_level(error), "queues could not be unlocked, so they stay locked for up to a minute: %s", error)
            break
        for queue in not_taken_again():
            del self._asked[queue]

    def _by_master(self, queues: Iterable[MessageQueue]) -> dict[str, list[MessageQueue]]:
        """Group the queues by master address. The result has one entry, unless a topic's route is out of date."""
        found: dict[str, list[MessageQueue]] = {}
        for queue in queues:
            address = self._instance.master(queue.topic, self._instance.home(queue))
            if address is None:
                raise ConnectionLost(f"broker {queue.broker_name!r} has no master now", definite=True)
            found.setdefault(address, []).append(queue)
        return found

    def _body(self, queues: Iterable[MessageQueue]) -> bytes:
        return encode_body(LockBatchRequestBody(self._group, self._instance.client_id, [WireQueue.of(queue) for queue in queues]))


class LockKeeper:
    """Renews all locks every 20 s. If a broker does not answer, it tries again every second until the lease ends."""

    def __init__(self, locks: QueueLocks, holder: LockHolder) -> None:
        self._locks = locks
        self._holder = holder

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            renewal = trio.current_time() + RENEWAL
            late: list[ProcessQueue[Delivery]] = []
            while True:
                with trio.move_on_at(min(renewal, trio.current_time() + AGAIN) if late else renewal) as pause:
                    await self._locks.renewal_wanted.wait()
                if self._locks.frozen:
                    return
                # Renew all locks if that is due or wanted. Otherwise repeat only the renewals that have failed.
                caches = late
                if not pause.cancelled_caught or self._locks.renewal_wanted.is_set() or trio.current_time() >= renewal:
                    self._locks.renewal_wanted.clear()
                    renewal = trio.current_time() + RENEWAL
                    caches = self._holder.held()
                late = await self._renew([cache for cache in caches if not cache.dropped], nursery)

    async def _renew(self, caches: Sequence[ProcessQueue[Delivery]], nursery: trio.Nursery) -> list[ProcessQueue[Delivery]]:
        """Renew the locks. Returns the queues to try again: their broker did not answer, and their lease has not ended."""
        some = caches_by_broker(caches, self._locks.home)

        async def renew(name: str) -> None:
            lease = self._locks.lease()
            # If a lease has ended, another member may have had the queue meanwhile. So that queue is lost, even if the broker locks it
            # again.
            usable = {cache.queue for cache in some[name] if self._locks.holds(cache.lease)}
            locked = await self._locks.take([cache.queue for cache in some[name] if not cache.dropped])
            for cache in some[name]:
                if cache.queue in locked and cache.queue in usable:
                    cache.lease = lease
                    self._holder.lock_renewed(cache)
                else:
                    self._holder.lock_lost(cache, nursery)

        _, failures = await ask_each(some, renew)
        late = []
        for name, error in failures.items():
            logger.log(
                log_level(error),
                "locks at broker %s not renewed: %s; the consumer tries again, and stops reading these queues while their locks are "
                "expired",
                name,
                error,
            )
            for cache in some[name]:
                self._holder.lock_not_renewed(cache)
                if self._locks.holds(cache.lease):
                    late.append(cache)
                else:
                    self._holder.lock_lost(cache, nursery)
        return late
