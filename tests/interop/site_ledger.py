"""What the drill leaves in one site, to look for it in the other: messages that nobody consumes, offsets, timers, transactions, users."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import trmq
import trmq.sync
from support.waiting import now_ms, wait_until
from trmq.message import MessageQueue

from .sites import GROUPS, Sites
from .unnoticed_secure import ROOT

TOPIC, GROUP = "ledger", "audit"
DELAYS_S = (3, 6, 10, 20)
"""Some timers are due during a switch, and some after it."""
WAIT_S = 40


class Deposit(NamedTuple):
    user: tuple[str, str]
    offsets: dict[MessageQueue, int]
    transactions: set[str]


class Entry(NamedTuple):
    key: str
    group: str
    acked_ms: int


class Ledger:
    """A topic with one queue in each broker group. Each call has a new client, which knows only the main site.

    `timers` has the time at which each is due, by key."""

    def __init__(self, sites: Sites) -> None:
        self.sites = sites
        self.timers: dict[str, int] = {}
        with self.connect() as mq:
            mq.admin.create_topic(TOPIC, queues=1)
            mq.admin.create_group(GROUP)
            with mq.reader(TOPIC) as reader:
                self.queues = reader.queues()
        assert len(self.queues) == len(GROUPS), self.queues

    def connect(self, user: tuple[str, str] = ROOT) -> trmq.sync.Client:
        for group in GROUPS:
            self.sites.wait_for_master(group)
        return trmq.sync.connect(self.sites.name_server, credentials=trmq.Credentials(*user))

    def write(self, name: str, user: tuple[str, str] = ROOT) -> list[Entry]:
        """One acknowledged message in each broker group."""
        entries = []
        with self.connect(user) as mq, mq.producer(timeout=WAIT_S) as producer:
            for queue in self.queues:
                key = f"{name}-{queue.broker_name}"
                _send(producer, queue, key)
                entries.append(Entry(key, queue.broker_name, now_ms()))
        return entries

    def read(self) -> Counter[str]:
        """How often a consumer gets each key."""
        found: Counter[str] = Counter()
        with self.connect() as mq, mq.reader(TOPIC) as reader:
            for queue in self.queues:
                end = reader.max_offset(queue)
                while reader.position(queue) < end:
                    some = reader.getmany(1000, timeout=WAIT_S, queues=[queue])
                    assert some, f"{queue} has nothing at {reader.position(queue)}, below its end {end}"
                    found.update(message.body.decode() for message in some)
        return found

    def wait_for(self, keys: set[str]) -> None:
        def has_all() -> bool:
            if missing := keys - self.read().keys():
                raise LookupError(sorted(missing))
            return True

        wait_until(has_all, "the ledger has these messages", WAIT_S, 0.5, despite=(LookupError,))

    def deposit(self, number: int) -> Deposit:
        name = f"clerk-{number}"
        made = Deposit((name, f"secret-of-{name}"), {}, set())
        with self.connect() as mq, mq.producer(group=name, checker=lambda _: None, timeout=WAIT_S) as producer:
            mq.admin.access.create_user(*made.user)
            mq.admin.access.allow(name, f"Topic:{TOPIC}", "Pub")
            for queue in self.queues:
                suffix = f"{number}-{queue.broker_name}"
                with producer.transaction(TOPIC, f"open-{suffix}", queue=queue, keys=[f"open-{suffix}"]) as transaction:
                    transaction.leave_open()
                made.transactions.add(f"open-{suffix}")
                _send(producer, queue, f"read-{suffix}")
                made.offsets[queue] = _send(producer, queue, f"unread-{suffix}")
                for delay in DELAYS_S:
                    key = f"timer-{suffix}-{delay}"
                    self.timers[key] = now_ms() + 1000 * delay
                    _send(producer, queue, key, delay=delay)
            with mq.reader(TOPIC, group=GROUP) as reader:
                reader.commit(made.offsets)
        return made

    def collect(self, made: Deposit) -> None:
        """The new user sends, and commits the open transactions when the new masters ask for them."""
        name, found = made.user[0], self.read()
        early = [key for key in found if key in made.transactions or self.timers.get(key, 0) > now_ms() + 1000]
        assert not early, f"{early} are delivered too early"
        self.write(name, made.user)
        with self.connect(made.user) as mq, mq.producer(group=name, checker=lambda _: True, check_topics=[TOPIC]):
            self.wait_for(made.transactions)
        with self.connect() as mq, mq.reader(TOPIC, group=GROUP) as reader:
            offsets = {queue: reader.committed(queue) for queue in self.queues}
        assert offsets == made.offsets, f"the offsets were {made.offsets}, and are {offsets}"


def _send(producer: trmq.sync.Producer, queue: MessageQueue, key: str, **options: int) -> int:
    result = producer.send(TOPIC, key, queue=queue, tag="paid", keys=[key], **options)
    assert result.status.name == "SEND_OK", (key, result)
    return result.offset
