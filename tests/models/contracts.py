"""Contracts of pure decisions, as CrossHair reads them (PEP 316): each function calls shipped code and states the result.

Everything is bounded, so that "confirmed over all paths" can be reached: four slaves, six queues, one segment size. Decisions over plain
numbers carry their contract in their own module (`trmq.replica.quorum`); those that need an object are called from here.
"""

from __future__ import annotations

import types
from collections import namedtuple
from typing import Any, cast

from trmq.broker.base.commit.pending_acks import AckBoard
from trmq.broker.features.delay import delay_level
from trmq.broker.serving.handlers.consume import pull
from trmq.broker.serving.handlers.produce import sendback
from trmq.client.values import retry
from trmq.common.record import FIXED_SIZE, record_size
from trmq.log import reader
from trmq.log.base import dispatch, index_files, retention
from trmq.message import DELAY
from trmq.raft.election import Election
from trmq.replica import commit, epochs, quorum, transfer
from trmq.route import latency, rebalance, selection

SEGMENT = 1024


# --- quorum


def held_is_the_most(acks: list[int], need: int) -> int:
    """The result is the highest offset that `need` replicas hold: fewer than need-1 slaves are beyond it.

    pre: 2 <= need <= 4 and need - 1 <= len(acks) <= 3 and all(a >= 0 for a in acks)
    post: __return__ in acks
    post: sum(1 for a in acks if a > __return__) < need - 1
    """
    return quorum.held(acks, need)


def strangers_count_with_what_they_have(acks: list[int], allowed: int) -> list[int]:
    """Peers of one address never count for more than is allowed, nor with an offset that none of them reported.

    pre: 1 <= allowed <= 3 and len(acks) <= 3
    post: len(__return__) <= allowed and len(__return__) == min(allowed, len(acks))
    post: all(a in acks for a in __return__)
    """
    return list(quorum.counted(acks, allowed))


def report_believed(before: int, offset: int, max_phy: int) -> bool:
    """A report is accepted exactly if the master's log reaches that far and the slave did not report more before.

    pre: -1 <= before <= max_phy <= 3 and -1 <= offset <= 4
    post: __return__ == (0 <= offset <= max_phy and offset >= before)
    """
    master = transfer.MasterEnd()
    master.acked = before
    try:
        master._report(offset, max_phy)
    except transfer.PeerRefused:
        return False
    return master.acked == offset


def sliced(start: int, max_phy: int, batch: int) -> tuple[int, int]:
    """The next slice continues the previous one, stays in its segment, in the log and within the limit, and is not empty.

    pre: 0 <= start < max_phy <= 4096 and 1 <= batch <= 4096
    post: __return__[0] == start and 1 <= __return__[1] <= batch
    post: __return__[0] + __return__[1] <= max_phy
    post: __return__[0] // 1024 == (__return__[0] + __return__[1] - 1) // 1024
    """
    master = transfer.MasterEnd(batch)
    master.next_offset = start
    found = master.next_slice(max_phy, SEGMENT)
    assert found is not None
    assert master.next_offset == sum(found)
    return found


# --- queue selection and allocation


def chosen(brokers: list[int], last: int, turn: int) -> int:
    """The next queue's broker differs from the one that failed, if there is another.

    pre: 1 <= len(brokers) <= 3 and 0 <= turn <= 3
    post: __return__ in brokers
    post: implies(any(b != last for b in brokers), __return__ != last)
    """
    queues = cast(Any, [types.SimpleNamespace(broker_name=name) for name in brokers])
    found = selection.RoundRobin(turn).choose(queues, cast(Any, last))
    assert found is not None
    return cast(int, found.broker_name)


def shared_out(queues: int, members: int) -> list[list[int]]:
    """Allocation by ranges: each queue goes to exactly one member, and no two shares differ by more than one.

    pre: 0 <= queues <= 6 and 1 <= members <= 4
    post: [q for share in __return__ for q in share] == list(range(queues))
    post: max(map(len, __return__)) - min(map(len, __return__)) <= 1
    """
    return _shares(rebalance.average, queues, members)


def dealt_out(queues: int, members: int) -> list[list[int]]:
    """Round-robin allocation gives the same guarantees as allocation by ranges.

    pre: 0 <= queues <= 6 and 1 <= members <= 4
    post: sorted(q for share in __return__ for q in share) == list(range(queues))
    post: max(map(len, __return__)) - min(map(len, __return__)) <= 1
    """
    return _shares(rebalance.circular, queues, members)


def _shares(strategy: Any, queues: int, members: int) -> list[list[int]]:
    cells, names = list(range(queues)), list(range(members))
    return [strategy(cells, names, me) for me in names]


def pauses(fast: int, slow: int) -> tuple[int, int]:
    """A slower broker is avoided at least as long as a faster one.

    pre: 0 <= fast <= slow
    post: 0 <= __return__[0] <= __return__[1] <= 30_000
    """
    return latency.unavailable_ms(fast), latency.unavailable_ms(slow)


def left_alone(first: int, second: int, later: int) -> tuple[int, int]:
    """A quick answer does not bring a broker back: the time until which it is avoided only grows.

    pre: 0 <= first and 0 <= second and 0 <= later
    post: __return__[0] <= __return__[1]
    """
    faults = latency.LatencyFaults()
    faults.report("b", first, 0)
    before = faults._available_at["b"]
    faults.report("b", second, later)
    return int(before), int(faults._available_at["b"])


def sharded(count: int, key_hash: int) -> int:
    """Every hash, a negative one too, names a queue that exists.

    pre: 1 <= count <= 4
    post: 0 <= __return__ < count
    """
    return cast(int, retry.shard(cast(Any, range(count)), key_hash))


# --- the store


def sized(body: int, topic: int, properties: int) -> int:
    """A record has room for all its parts, and one byte more for each byte more of a body.

    pre: 0 <= body <= 4_194_304 and 1 <= topic <= 255 and 0 <= properties <= 32_767
    post: __return__ == FIXED_SIZE + body + topic + properties + (topic > 127)
    """
    return record_size(body, topic, properties)


def found_first(low: int, count: int, edge: int) -> int:
    """The binary search finds the first index where the condition holds, or the end.

    pre: 0 <= low and 0 <= count <= 6
    post: __return__ == min(max(low, edge), low + count)
    """
    return index_files.first_true(low, low + count, lambda at: at >= edge)


def pulled(offset: int, low: int, high: int) -> tuple[int, int]:
    """A pull outside the queue is moved to the nearest end. Any other pull keeps its offset.

    pre: 0 <= low <= high and 0 <= offset
    post: implies(high > 0 and low <= offset <= high, __return__[1] == offset and __return__[0] != pull.MOVED)
    post: implies(high > 0 and offset < low, __return__ == (pull.MOVED, low))
    post: implies(high > 0 and offset > high, __return__ == (pull.MOVED, high))
    """
    queue = types.SimpleNamespace(min_offset=low, max_offset=high, units=lambda offset, count: b"")
    found = _Reader(queue).pull("T", 0, offset, 32, 1 << 20)
    return pull.code_of(found, offset), found.next_offset


# CrossHair cannot make a msgspec struct, so results are tuples with the same fields. This module is only loaded in its process.
vars(reader)["Pull"] = namedtuple("Pull", reader.Pull.__struct_fields__, defaults=reader.Pull.__struct_defaults__)


class _Reader(reader.StoreReader):
    log = cast(Any, types.SimpleNamespace(min_phy=0))

    def __init__(self, queue: Any) -> None:
        self.found = types.SimpleNamespace(index=queue)

    def find_queue(self, topic: str, queue_id: int) -> Any:
        return self.found


def deleted(ages: list[int], reserve: int) -> int:
    """The expired segments are the oldest ones, and never the last (which has no age).

    pre: len(ages) <= 3 and all(a >= 0 for a in ages) and reserve >= 0
    post: 0 <= __return__ <= len(ages)
    post: all(a >= reserve for a in ages[:__return__])
    post: __return__ == len(ages) or ages[__return__] < reserve
    """
    return retention.count_expired(cast(Any, types.SimpleNamespace(reserve_ms=reserve)), ages)


def answered(steps: list[int], mark: int) -> list[int]:
    """A flush answers exactly the sends whose records end at or before it, in order.

    pre: len(steps) <= 3 and all(s >= 0 for s in steps)
    post: all(end <= mark for end in __return__)
    post: __return__ == [sum(steps[: n + 1]) for n in range(len(__return__))]
    post: len(__return__) == len(steps) or sum(steps[: len(__return__) + 1]) > mark
    """
    board: AckBoard[int] = AckBoard()
    end = 0
    for step in steps:
        end += step
        board.add(end, 0.0, end)
    return board.advance(mark)


def patience(gaps: list[int], head: int) -> tuple[float, float]:
    """(arrival, latest due time) of a level's first message. It waits for its delay, plus less than one step of rounding.

    pre: 1 <= len(gaps) <= 3 and all(0 <= gap <= 100 for gap in gaps) and 0 <= head < len(gaps)
    post: __return__[0] + 512 <= __return__[1]
    post: __return__[1] < __return__[0] + 512 + 8
    """
    level = delay_level.Level(1, 1000)
    level.delay_s = 8 * delay_level.SEEN_STEPS  # in whole seconds, as all numbers here
    came = now = 0
    for number, gap in enumerate(gaps):
        now += gap
        level.note(number + 1, now)
        came = now if number == head else came
    level.offset, level.longer = head, (head, 0)  # integers again: sums of floats take the solver a minute
    return came, level.latest()


def due(level: int, store_ms: int, levels_ms: list[int]) -> int | None:
    """A record of the schedule topic is due when the delay of its level has passed since it was stored, never earlier.

    pre: -1 <= level <= 4 and 1 <= len(levels_ms) <= 3 and all(ms >= 0 for ms in levels_ms)
    post: (__return__ is None) == (level <= 0)
    post: level <= 0 or __return__ == store_ms + levels_ms[min(level, len(levels_ms)) - 1]
    """
    return dispatch.delivery_ms({DELAY: str(level)}, store_ms, levels_ms)


def given_back(times: int) -> tuple[int | None, int]:
    """A send-back and a retry that the consumer publishes itself get the same delay level, one higher than the last time.

    pre: times >= 0
    post: __return__[0] == __return__[1]
    post: __return__[1] == sendback.next_level(0, times + 1, times + 2) - 1
    """
    return sendback.next_level(0, times, times + 1), retry.retry_level(times)


assert FIXED_SIZE


# --- elections


def may_vote(term: int, asked_for: int, voted_for_it: bool, voted_for_another: bool) -> bool:
    """A member gives no vote for a past term, and no second vote in its own.

    pre: term >= 0 and not (voted_for_it and voted_for_another)
    post: implies(asked_for < term or (asked_for == term and voted_for_another), not __return__)
    post: implies(asked_for > term or (asked_for == term and not voted_for_another), __return__)
    """
    member = types.SimpleNamespace(term=term, _voted_for="it" if voted_for_it else "another" if voted_for_another else None)
    return Election._may_vote(cast(Any, member), cast(Any, types.SimpleNamespace(for_term=asked_for, sender="it")))


def committed_by_majority(start: int, own: int, first: int, second: int) -> int:
    """The master of three voters commits as far as itself and one slave hold the log, but only with a record of its own epoch.

    pre: start >= 0 and own >= 0 and first >= -1 and second >= -1
    post: __return__ == 0 or (start < __return__ <= own and (__return__ <= first or __return__ <= second))
    post: implies(min(own, max(first, second)) > start, __return__ == min(own, max(first, second)))
    """
    rule = commit.Majority(lambda: own, frozenset({1, 2}))
    rule.start = start
    rule.replicas.report(1, "", 0, first)
    rule.replicas.report(2, "", 0, second)
    return rule.advance()


def epoch_at(second: int, third: int, offset: int) -> tuple[int, int]:
    """The epoch of a byte begins at or before it, and ends behind it.

    pre: 0 < second < third < 1000 and 0 <= offset < 1000
    post: __return__[0] <= offset < __return__[1]
    """
    listed = epochs.EpochList([epochs.Epoch(1, 0), epochs.Epoch(2, second), epochs.Epoch(3, third)])
    return listed.at(offset).start, listed.end_of(offset)
