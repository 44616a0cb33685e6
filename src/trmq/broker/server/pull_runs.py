"""The tuned path of a consumer that keeps up: a pull that follows the last one does only what is new.

Such a consumer repeats one request with other offsets. The kernel cuts these out, and calls the rest the pull's *shape*. A `Tail` is what a
master has decided for one shape, and it is valid until a table changes. With it, a pull at the queue's end is held without a check or a
read, and the kernel answers it from the newest writes of the log.

Nothing is refused here. Any other pull goes to `handlers.consume.pull`, also while it is held. So that module stays the meaning, and tests
compare the bytes of both paths.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import trio
from msgspec import Struct
from msgspec.structs import replace

from trmq import kernel
from trmq.broker.clients.holds import Hold
from trmq.broker.handlers.consume import pull
from trmq.broker.operations.offset_check import doubts_log, in_doubt
from trmq.broker.state import BrokerState
from trmq.errors import TrmqError
from trmq.log.base.index_files import UNIT_SIZE
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.reader import FILTER_SCAN_BYTES_MAX
from trmq.message_filter import TAG
from trmq.remoting import Connection
from trmq.wire.codes import JSON, VERSION, RequestCode
from trmq.wire.command import Command
from trmq.wire.frame import FrameRun
from trmq.wire.headers.pull import PULL_COMMIT_OFFSET, PULL_SUSPEND, PullMessage

if TYPE_CHECKING:
    from trmq._kernel import PullForm, PullRequest

PULL_CODES = frozenset(map(int, (RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE)))
TAILS_MAX = 32_768
"""A tail takes about 2 KiB. At the limit, the oldest is forgotten."""
ANSWER_BYTES_MAX = 64 << 10
"""A run stops after this much, so that the reader can write it."""


class PullRuns:
    def __init__(self, broker: BrokerState) -> None:
        self.broker = broker
        self._tails: OrderedDict[bytes, Tail] = OrderedDict()
        self._facts: tuple[Any, ...] = ()
        self.step = -1
        self.facts_of_step: tuple[Any, ...] | None = None
        """`facts` for the holds of one step of their driver."""
        self._now = trio.lowlevel.current_clock().current_time

    def facts(self) -> tuple[Any, ...] | None:
        """All that a `Tail` depends on. It is the same object until one of them changes. None while no tail is valid."""
        broker = self.broker
        if broker.is_slave or broker.rounds.between or (broker.failover is not None and broker.failover.unsure):
            return None
        tables = broker.topics.version, broker.groups.version, broker.clients.changes, broker.deleted.changes
        facts = broker.config, broker.handlers, tables, broker.store.queues_dropped, doubts_log(broker)
        if facts != self._facts:
            self._facts = facts
        return self._facts

    def take(self, conn: Connection, run: FrameRun, permits: Callable[[int], bool] | None = None) -> bytes | None:
        """Hold or answer the next pulls of the run, as far as they have a tail. `permits` gets the number of each."""
        if (facts := self.facts()) is None:
            return None
        broker, tails, now, history = self.broker, self._tails, self._now(), conn.state["history"]
        answers, size = [], 0
        for request in run.frames.requests[run.at :]:
            shape, opaque, offset, commit_offset = request
            if permits is not None and not permits(run.at):
                break
            tail = tails.get(shape)
            if (tail is None or tail.facts is not facts) and (tail := self._decide(shape, run.command(run.at), facts)) is None:
                break
            if (tail.in_doubt or history.shows) and tail.served not in history.served:
                break
            if commit_offset > tail.index.max_offset or (broker.offsets.resets and tail.has_reset()):
                break
            if offset == tail.index.max_offset:
                if not broker.holds.hold(TailHold(conn, tail.key, offset, now + tail.wait_s, tail, 1, True, request)):
                    break
            elif (answer := tail.read(opaque, offset)[0]) is not None:
                answers.append(answer)
                size += len(answer)
                if broker.stats.requests is not None:
                    broker.stats.requests[tail.command.code, 0].add((self._now() - now) * 1000)
            else:
                break
            if tail.commits:
                broker.offsets.commit(tail.group, tail.topic, tail.queue_id, commit_offset, key=tail.name)
            run.at += 1
            if size > ANSWER_BYTES_MAX:
                break
        return b"".join(answers) or None

    def _decide(self, shape: bytes, command: Command, facts: tuple[Any, ...]) -> Tail | None:
        self._tails.pop(shape, None)
        try:
            tail = _tail_for(self, command, facts)
        except TrmqError:  # the handler finds the same refusal
            return None
        if tail is not None:
            self._tails[shape] = tail
            if len(self._tails) > TAILS_MAX:
                self._tails.popitem(last=False)
        return tail


def _tail_for(runs: PullRuns, command: Command, facts: tuple[Any, ...]) -> Tail | None:
    """None unless the pull is a long poll of an ordinary queue that has had a message, and selects by tags at most."""
    broker, header = runs.broker, command.header(PullMessage)
    config, topic, key = broker.config, header.topic, (header.topic, header.queue_id)
    is_special = header.lite_topic or header.own_place or header.last_read is not None or (header.expression_type or TAG) != TAG
    wait_ms = pull.hold_ms(config, header) if header.sys_flag & PULL_SUSPEND else 0
    if is_special or wait_ms <= 0 or broker.handlers[command.code] is not pull.pull_message:
        return None
    queue, topic_config = broker.store.opened_queue(key), broker.topics.get(topic)
    if queue is None or not queue.index.max_offset or topic_config is None or pull.reads_differently(broker, topic_config):
        return None
    if header.consumer_group not in broker.groups.table or (subscription := pull.check(broker, header)).kind != TAG:
        return None
    codes = None if subscription.tags is None else subscription.tags.codes
    most, size = pull.asked(header, config.max_transfer_count_on_message_in_memory, config.max_transfer_bytes_on_message_in_memory)
    broker.store.log.blocks.keep_recent_writes()
    return Tail(
        runs=runs,
        facts=facts,
        command=pull.without_fields(command),
        header=replace(header, proxy_froward_client_id=None),
        group=header.consumer_group,
        topic=topic,
        queue_id=header.queue_id,
        key=(queue.topic, queue.queue_id),
        name=sys.intern(f"{topic}@{header.consumer_group}"),
        index=queue.index,
        form=kernel.native.PullForm(command.serialize != JSON, VERSION, most, size, codes),
        units_max=most if codes is None else max(FILTER_SCAN_BYTES_MAX // UNIT_SIZE, most),
        wait_s=wait_ms / 1000,
        commits=bool(header.sys_flag & PULL_COMMIT_OFFSET),
        in_doubt=in_doubt(broker, topic),
        served=(header.consumer_group, queue.number),
        deleted_ms=broker.deleted.seen.get(topic, 0),
    )


class Tail(Struct, kw_only=True, eq=False):
    """What was decided for the pulls of one shape. It is also the request of their holds."""

    runs: PullRuns
    facts: tuple[Any, ...]
    command: Command
    header: PullMessage
    """Of the first pull. Later ones have other offsets."""
    group: str
    topic: str
    queue_id: int
    key: tuple[str, int]
    name: str
    """`topic@group`."""
    index: QueueIndex
    form: PullForm
    units_max: int
    """How many units of the queue one pull looks at."""
    wait_s: float
    commits: bool
    in_doubt: bool
    served: tuple[str, int]
    """Its key in `ConnectionHistory.served`. In doubt, the handler checks the first offset of each connection."""
    deleted_ms: int

    def has_reset(self) -> bool:
        return self.runs.broker.offsets.reset_pending(self.group, self.topic, self.queue_id)

    def read(self, opaque: int, offset: int) -> tuple[bytes | None, int]:
        """The answer with the messages from `offset` on, which is counted as sent, and the offset behind those that were looked at. There
        is no answer if the filter rejects them all, or if one of them is not in memory."""
        broker, index = self.runs.broker, self.index
        log = broker.store.log
        units, min_phy = index.units_in_memory(offset, self.units_max), log.max_phy - broker.memory_reach
        if min_phy < log.min_phy:
            min_phy = log.min_phy
        found = log.blocks.recent.answer(self.form, opaque, units, offset, index.min_offset, index.max_offset, min_phy)
        if found is None:
            return None, offset
        answer, count, size, next_offset = found
        if count:
            broker.offsets.commit_pull(self.name, self.queue_id, next_offset)
            broker.stats.pulled(self.name, count, size)
        return answer, next_offset

    def look(self, hold: Any) -> bool:
        runs, broker, history = self.runs, self.runs.broker, hold.conn.state["history"]
        if runs.step != broker.holds.steps:
            runs.step, runs.facts_of_step = broker.holds.steps, runs.facts()
        is_trusted = not (self.in_doubt or history.shows) or self.served in history.served
        if is_trusted and runs.facts_of_step is self.facts and not (broker.offsets.resets and self.has_reset()):
            answer, hold.offset = self.read(hold.pull[1], hold.offset)
            if answer is not None:
                hold.conn.post(answer, soon=False)
                return True
            if hold.offset == self.index.max_offset:
                return False
        return self._hand_over(hold).look(hold)

    def end(self, hold: Any) -> None:
        self._hand_over(hold).end(hold)

    def _hand_over(self, hold: TailHold) -> pull.HeldPull:
        """From now on, the hold is as the handler would have made it."""
        _, opaque, offset, commit_offset = hold.pull
        command, header = replace(self.command, opaque=opaque), replace(self.header, queue_offset=offset, commit_offset=commit_offset)
        held = hold.request = pull.HeldPull(self.runs.broker, command, header, self.deleted_ms)
        return held


class TailHold(Hold[Connection]):
    pull: PullRequest = b"", 0, 0, 0
