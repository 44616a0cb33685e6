"""# Finding a message by key and by time

The broker indexes messages by key for fast queries (ref:articles#components). A client can query a message by its unique key (the message
id, `UNIQ_KEY`), by each of its message keys, and by its tag. A client can also ask which queue offset belongs to a given time.

The key index stores only hashes of the keys, so it can only point to candidates. The broker reads each candidate message and compares its
real key with the requested key. Like the consume queues, the key index is built from the commit log: at the first startup after a crash,
the broker indexes the missing records again. There is no index for times. With a correct clock, the store times in a queue never decrease
from one message to the next, so the broker finds the offset with a binary search.

The clauses of this page are also based on `IndexService`, `IndexFile` and `ConsumeQueue#getOffsetInQueueByTime` in Apache RocketMQ's source
code, and on the description of Apache RocketMQ in ref:store#2.4, #3.

**Not promised**:

- A query by key may miss a message that consumers cannot read yet, or that retention has deleted. A broker with `messageIndexEnable=false`
  adds no message to the key index.
- If messages have the same store time, a query by key orders them by their position in the commit log, and returns the latest message
  first.
- One query by key returns at most `maxMsgsNumBatch` messages (64 by default) and about 16 MiB, even if more messages match. A query by
  unique key (the message id) returns at most `defaultQueryMaxNum` messages (32 by default).
- After the wall clock was set back by more than a minute, the broker may find a wrong queue offset for a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache

from trmq_specs.clause import STOPS, Witnesses, clause
from trmq_specs.history import (
    Event,
    History,
    KeyQueried,
    PutAccepted,
    PutAnswered,
    PutRefused,
    RetentionRan,
    StoreSnapshot,
    StoreStopped,
    TimeSearched,
)

ARTICLE = "ref:articles#components"
QUERY = "org.apache.rocketmq.store.DefaultMessageStore#queryMessage"
MOST = 64
"""The largest number of messages that one query returns."""
SECOND_MS = 1000


class MessageList:
    """Model: a list of messages with their topics, keys and store times. A query by key or by time scans the whole list."""

    def __init__(self) -> None:
        self.there: dict[str, PutAccepted] = {}  # the messages that the store may have, by id
        self.sure: set[str] = set()  # those that a query must find: answered OK, or found by a start

    def step(self, event: Event) -> None:
        match event:
            case PutAccepted(id=id):
                self.there[id] = event
            case PutRefused(id=id):
                self.there.pop(id, None)
            case PutAnswered(id=id, status="OK"):
                self.sure.add(id)
            case StoreSnapshot(final=True):
                found = [
                    PutAccepted(r.id, r.queue, r.queue_offset, r.position, r.size, keys=r.keys, store_ms=r.store_ms) for r in event.records
                ]
                self.there = {put.id: put for put in found}
                self.sure = set(self.there)
            case RetentionRan(after=after) if after:
                self.there = {id: put for id, put in self.there.items() if put.phy_offset >= after[0]}
            case StoreStopped():
                # A stop may lose messages. The snapshot of the next start shows which are left.
                self.sure = set()

    def fits(self, id: str, ask: KeyQueried, slack_ms: int = 0) -> bool:
        """Whether the message is stored and has the query's topic and key, with a time at most `slack_ms` outside the query's range."""
        put = self.there.get(id)
        if put is None or (put.queue[0], ask.key in put.keys) != (ask.topic, True):
            return False
        return ask.begin_ms - slack_ms <= put.store_ms <= ask.end_ms + slack_ms

    def missing(self, ask: KeyQueried) -> list[str]:
        """The matching messages that the query missed. If the result was full, only those newer than its oldest message count."""
        full = len(ask.found) >= min(ask.most, MOST)
        oldest = self.there[ask.found[-1]].phy_offset if full and ask.found and ask.found[-1] in self.there else -1
        due = [id for id in self.there if id in self.sure and self.fits(id, ask) and self.there[id].phy_offset > oldest]
        return [id for id in due if id not in ask.found]


def queries(history: History) -> Iterator[tuple[KeyQueried, MessageList]]:
    """Yields each query by key, with the messages that were stored at that time."""
    stored = MessageList()
    for event in history.events:
        if isinstance(event, KeyQueried):
            yield event, stored
        stored.step(event)


@lru_cache(100_000)
def java_hash(text: str) -> int:
    """The hash that the index stores for a topic and a key (`String#hashCode`)."""
    value = 0
    raw = text.encode("utf-16-be")
    for at in range(0, len(raw), 2):
        value = (value * 31 + int.from_bytes(raw[at : at + 2], "big")) & 0xFFFFFFFF
    # The absolute value of Java's signed 32-bit hash.
    return min(value, 0x100000000 - value)


def collides(ask: KeyQueried, stored: MessageList) -> bool:
    """Whether another stored key has the same hash as the queried key."""
    wanted = java_hash(f"{ask.topic}#{ask.key}")
    others = {(put.queue[0], key) for put in stored.there.values() for key in put.keys} - {(ask.topic, ask.key)}
    return any(java_hash(f"{topic}#{key}") == wanted for topic, key in others)


@clause(
    "P-IDX-1",
    "A query by key returns only messages that have the requested topic and key, and were stored in the requested time range (with a "
    "precision of one second). The query returns the newest messages first. It returns at most the requested number of messages, and never "
    "more than maxMsgsNumBatch (64 by default). Exception: a query by unique key (the message id, UNIQ_KEY) ignores the requested number "
    "of messages, and returns at most defaultQueryMaxNum messages (32 by default).",
    source=ARTICLE,
    mutants=("index_wrong_topic", "collision_is_shown", "time_is_ignored", "gives_without_end", "oldest_come_first"),
    upstream="also returns messages whose key only has the same hash, and the client has to filter them out",
)
def only_what_was_asked_for(history: History) -> Witnesses:
    for ask, stored in queries(history):
        places = [stored.there[id].phy_offset for id in ask.found if id in stored.there]
        good = all(stored.fits(id, ask, SECOND_MS) for id in ask.found) and len(ask.found) <= min(ask.most, MOST)
        yield ask, good and places == sorted(places, reverse=True) and len(set(ask.found)) == len(ask.found)


@clause(
    "P-IDX-2",
    "A query by any key of a message finds that message, if the broker has acknowledged the message and retention has not deleted it. "
    "This also holds after any kind of stop and a restart. If a result already has the maximum number of messages (P-IDX-1), older "
    "messages may be missing from it. Exception: a query by key returns the newest matching messages first, and stops when its result has "
    "reached about 16 MiB. The remaining, older matches are then missing. Exception: a query need not find a message that consumers "
    "cannot read yet, or a message that the broker stored under messageIndexEnable=false.",
    source=ARTICLE,
    faults=STOPS,
    mutants=("index_is_not_rebuilt", "one_file_is_asked", "last_key_is_left_out"),
    upstream="broken after an unclean stop: index files are deleted and only partly rebuilt (ref:store#S11)",
)
def everything_is_found(history: History) -> Witnesses:
    for ask, stored in queries(history):
        yield ask, not stored.missing(ask)


@clause(
    "P-IDX-3",
    "If two message keys have the same hash in the key index, a query for either key finds the messages with that key. The hash collision "
    "adds no wrong message to the result, and hides no message.",
    source=f"{QUERY}; ref:ha-semantics#P-IDX-3",
    mutants=("collision_hides", "collision_is_shown"),
    upstream="broken: messages with a colliding key are returned, and count towards the maximum number of results (ref:store#S10)",
)
def collisions_do_not_matter(history: History) -> Witnesses:
    for ask, stored in queries(history):
        if collides(ask, stored):
            yield ask, not stored.missing(ask) and all(stored.fits(id, ask, SECOND_MS) for id in ask.found)


@clause(
    "P-TIME-1",
    "If a client asks for the queue offset of a time with the boundary LOWER, it gets the offset of the first message that was stored at "
    "that time or later. If there is no such message, it gets the queue's end. With the boundary UPPER, the client gets the offset of the "
    "last message that was stored at that time or earlier. If there is no such message, it gets the queue's beginning. Exception: the "
    "offset for a time may be wrong if the store times in the queue decrease, which can happen after the broker's wall clock was set back "
    "by more than a minute.",
    source="org.apache.rocketmq.store.ConsumeQueue#getOffsetInQueueByTime",
    mutants=("time_search_off_by_one", "upper_is_lower"),
    upstream="holds while the clock does not go back (ref:store#S5)",
)
def the_place_of_a_time(history: History) -> Witnesses:
    stored = MessageList()
    for event in history.events:
        if isinstance(event, TimeSearched):
            mine = [put for put in stored.there.values() if put.queue == event.queue]
            mine = [put for put in mine if event.min_offset <= put.queue_offset < event.max_offset]
            if event.boundary == "LOWER":
                wanted = min((put.queue_offset for put in mine if put.store_ms >= event.ms), default=event.max_offset)
            else:
                wanted = max((put.queue_offset for put in mine if put.store_ms <= event.ms), default=event.min_offset)
            yield event, event.offset == wanted
        stored.step(event)
