"""The tuned path of a consumer that keeps up: a pull that follows the last one does only what is new.

Such a consumer repeats one request with other offsets. The kernel cuts these out, and calls the rest the pull's *shape*. A `KnownPull` is
what a master has decided for one shape, and it is valid until a table changes. With it, a pull at the queue's end is held without a check
or a read, and the kernel answers it from the newest writes of the log.

Nothing is refused here. Any other pull goes to `handlers.consume.pull`, also while it is held. So that module stays the meaning, and tests
compare the bytes of both paths.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, TypeAlias

import trio
from msgspec import Struct
from msgspec.structs import replace

from trmq import kernel
from trmq.broker.clients.holds import Hold
from trmq.broker.handlers.consume import pull
from trmq.broker.operations.offset_check import doubts_log, in_doubt
from trmq.broker.state import BrokerState
from trmq.broker.tables.offset_guard import ConnectionHistory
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
SHAPES_MAX, TAGS_MAX = 32_768, 32
"""A decision takes 2 KiB, and up to 5 KiB with this many tags. At the limit, the oldest is forgotten."""
ANSWER_BYTES_MAX, DECISIONS_MAX = 64 << 10, 16
"""A run stops after this much work, so that the reader can write its answers and let other connections go first."""

Facts: TypeAlias = tuple[object, ...]


class PullRuns:
    def __init__(self, broker: BrokerState) -> None:
        self.broker = broker
        self._decided: OrderedDict[bytes, KnownPull | Unusual] = OrderedDict()
        self._facts: Facts = ()
        self.step = -1
        self.facts_of_step: Facts | None = None
        """`facts` for the holds of one step of their driver."""
        self._now = trio.lowlevel.current_clock().current_time

    def facts(self) -> Facts | None:
        """What a decision depends on. It is the same object until one of them changes. None while the handler takes all pulls.

        Resets and the connection's history are looked up for each pull. A deletion that expires only ends a doubt."""
        broker = self.broker
        if broker.is_slave or broker.rounds.between or (broker.failover is not None and broker.failover.unsure):
            return None
        tables = broker.topics.version, broker.groups.version, broker.clients.changes, broker.deleted.changes
        facts = broker.config, broker.handlers, tables, broker.store.queues_dropped, doubts_log(broker)
        if facts != self._facts:
            self._facts = facts
        return self._facts

    def take(self, conn: Connection, run: FrameRun, permits: Callable[[int], bool] | None = None) -> bytes | None:
        """Hold or answer the next pulls of the run, as far as they are known. `permits` gets the number of each."""
        if (facts := self.facts()) is None:
            return None
        broker, now, history = self.broker, self._now(), conn.state["history"]
        answers, size, decisions = [], 0, 0
        for request in islice(run.frames.requests, run.at, None):
            shape, opaque, offset, commit_offset = request
            if size > ANSWER_BYTES_MAX or decisions == DECISIONS_MAX or (permits is not None and not permits(run.at)):
                break
            known = self._decided.get(shape)
            if known is None or known.facts is not facts:
                known, decisions = self._decide(shape, run.command(run.at), facts), decisions + 1
            if type(known) is not KnownPull or commit_offset > known.index.max_offset:
                break
            if (known.served_on != history.number or broker.offsets.resets) and known.needs_handler(history):
                break
            if offset == known.index.max_offset:
                if not broker.holds.hold(KnownHold(conn, known.key, offset, now + known.wait_s, known, pull=request)):
                    break
            else:
                answer, _ = known.read(opaque, offset)
                if answer is None:
                    break
                answers.append(answer)
                size += len(answer)
                if broker.stats.requests is not None:
                    broker.stats.requests[known.command.code, 0].add((self._now() - now) * 1000)
            if known.commits:
                broker.offsets.commit(known.group, known.topic, known.queue_id, commit_offset, key=known.name)
            run.at += 1
        return b"".join(answers) or None

    def _decide(self, shape: bytes, command: Command, facts: Facts) -> KnownPull | Unusual | None:
        self._decided.pop(shape, None)
        try:
            decision = _decision(self, command, facts)
        except TrmqError:  # the handler finds the same refusal
            return None
        if decision is not None:
            self._decided[shape] = decision
            if len(self._decided) > SHAPES_MAX:
                self._decided.popitem(last=False)
        return decision


def _decision(runs: PullRuns, command: Command, facts: Facts) -> KnownPull | Unusual | None:
    """A pull becomes known if it is a long poll of an ordinary queue that has had a message, and selects by a few tags at most. None if the
    next pull of this shape may fare otherwise under the same facts."""
    broker, header = runs.broker, command.header(PullMessage)
    config, group, topic = broker.config, header.consumer_group, header.topic
    if header.last_read is not None or group not in broker.groups.table or (topic_config := broker.topics.get(topic)) is None:
        return None
    wait_ms = pull.hold_ms(config, header) if header.sys_flag & PULL_SUSPEND else 0
    if wait_ms <= 0 or header.lite_topic or header.own_place or (header.expression_type or TAG) != TAG:
        return Unusual(facts)
    if broker.handlers[command.code] is not pull.pull_message or pull.reads_differently(broker, topic_config):
        return Unusual(facts)
    if (queue := broker.store.opened_queue((topic, header.queue_id))) is None or not queue.index.max_offset:
        return None
    subscription = pull.check(broker, header)
    codes = None if subscription.tags is None else subscription.tags.codes
    if subscription.kind != TAG or len(codes or ()) > TAGS_MAX:
        return Unusual(facts)
    most, size = pull.asked(header, config.max_transfer_count_on_message_in_memory, config.max_transfer_bytes_on_message_in_memory)
    broker.store.log.blocks.keep_recent_writes()
    return KnownPull(
        runs=runs,
        facts=facts,
        command=pull.lean(command),
        header=replace(header, proxy_froward_client_id=None),
        group=group,
        topic=topic,
        queue_id=header.queue_id,
        key=(queue.topic, queue.queue_id),
        name=f"{topic}@{group}",
        index=queue.index,
        form=kernel.native.PullForm(command.serialize != JSON, VERSION, most, size, codes),
        units_max=most if codes is None else max(FILTER_SCAN_BYTES_MAX // UNIT_SIZE, most),
        wait_s=wait_ms / 1000,
        commits=bool(header.sys_flag & PULL_COMMIT_OFFSET),
        in_doubt=in_doubt(broker, topic),
        served=(group, queue.number),
        deleted_ms=broker.deleted.seen.get(topic, 0),
    )


class Unusual(Struct, gc=False):
    """The handler takes the pulls of this shape."""

    facts: Facts


class KnownPull(Struct, kw_only=True, eq=False):
    """What was decided for the pulls of one shape. It is also the request of their holds."""

    runs: PullRuns
    facts: Facts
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
    """Its key in `ConnectionHistory.served`."""
    served_on: int = 0
    """The number of the last history that was found to have this key."""
    deleted_ms: int

    def needs_handler(self, history: ConnectionHistory) -> bool:
        """To check a connection's first offset, or to announce a reset. Callers first rule out what they can without a call."""
        if self.served in history.served:
            self.served_on = history.number
        elif self.in_doubt or self.group in history.shows:
            return True
        return self.queue_id in self.runs.broker.offsets.resets.get(self.name, ())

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

    def look(self, hold: Hold[Connection]) -> bool:
        assert type(hold) is KnownHold
        runs, broker, history = self.runs, self.runs.broker, hold.conn.state["history"]
        if runs.step != broker.holds.steps:
            runs.step, runs.facts_of_step = broker.holds.steps, runs.facts()
        needs_handler = (self.served_on != history.number or broker.offsets.resets) and self.needs_handler(history)
        if runs.facts_of_step is self.facts and not needs_handler:
            _, opaque, _, _ = hold.pull
            answer, hold.offset = self.read(opaque, hold.offset)
            if answer is not None:
                hold.conn.post(answer, soon=False)
                return True
            if hold.offset == self.index.max_offset:
                return False
        return self._leave_to_handler(hold).look(hold)

    def end(self, hold: Hold[Connection]) -> None:
        assert type(hold) is KnownHold
        self._leave_to_handler(hold).end(hold)

    def _leave_to_handler(self, hold: KnownHold) -> pull.HeldPull:
        """From now on, the hold is as the handler would have made it."""
        _, opaque, offset, commit_offset = hold.pull
        command, header = replace(self.command, opaque=opaque), replace(self.header, queue_offset=offset, commit_offset=commit_offset)
        held = hold.request = pull.HeldPull(self.runs.broker, command, header, self.deleted_ms)
        return held


class KnownHold(Hold[Connection], kw_only=True):
    pull: PullRequest
