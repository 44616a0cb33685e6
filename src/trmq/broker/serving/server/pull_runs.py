"""The tuned path of a consumer that keeps up: a pull that follows the last one does only what is new.

Such a consumer repeats one request with other offsets. The kernel cuts these out, and calls the rest the pull's *shape*. A master checks
the first pull of a shape, and its `Decision` is valid until a table changes. With it, the kernel holds a pull at the queue's end without a
check or a read, and answers it from the newest writes of the log. This module makes the decisions, and records what the kernel has done.

Commits apply at once. The statistics are read seldom, so the kernel keeps a *tally* of the answers for each decision until somebody looks.

Nothing is refused here. Any other pull goes to `handlers.consume.pull`, also while it is held. So that module stays the meaning, and tests
compare the bytes of both paths.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

import trio
from msgspec import Struct
from msgspec.structs import replace

from trmq import kernel
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.services.clients.holds import Hold
from trmq.broker.serving.handlers.consume import pull
from trmq.broker.serving.positions.offset_check import as_served, in_doubt
from trmq.broker.state import BrokerState
from trmq.common.message_filter import TAG
from trmq.errors import TrmqError
from trmq.log.base.index_files import UNIT_SIZE
from trmq.log.reader import FILTER_SCAN_BYTES_MAX
from trmq.remoting import Connection
from trmq.wire.codes import JSON, VERSION, RequestCode
from trmq.wire.command import Command
from trmq.wire.frame import FrameRun
from trmq.wire.headers.pull import PULL_COMMIT_OFFSET, PULL_SUSPEND, PullMessage

if TYPE_CHECKING:
    from trmq._kernel import Decision, Delivered, HeldPulls, Moment

PULL_CODES = frozenset(map(int, (RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE)))

# A decision takes 2 KiB, and up to 5 KiB with this many tags. At the limit, the oldest is forgotten.
SHAPES_MAX = 32_768
TAGS_MAX = 32

FORGOTTEN_A_DECISION = 4
TALLIES_MAX = 512
"""So many are recorded although nobody looks, which keeps that step short."""

# No further decision is made after this much work, so that the reader can write its answers and let other connections go first.
ANSWER_BYTES_MAX = 64 << 10
DECISIONS_MAX = 16

Facts: TypeAlias = tuple[object, ...]


class PullRuns:
    """One for each broker that has the kernel. Its ports share it."""

    def __init__(self, broker: BrokerState) -> None:
        self.broker = broker
        self._decided: OrderedDict[bytes, Decision | Unusual] = OrderedDict()
        self._facts: Facts = ()
        self._now = trio.lowlevel.current_clock().current_time
        self._held: HeldPulls[KnownPull, Connection, Hold[Connection]] = kernel.native.HeldPulls()
        broker.holds.holds.in_kernel = self._held
        broker.holds.serve_in_kernel = self.serve

    def facts(self) -> Facts | None:
        """What a decision depends on. It is the same object until one of them changes. None while the handler takes all pulls.

        Resets and the connection's history are looked up for each pull. A deletion that expires only ends a doubt."""
        broker = self.broker
        if broker.is_slave or broker.rounds.between or (broker.failover is not None and not broker.replica.may_serve_reads):
            return None
        tables = broker.topics.version, broker.groups.version, broker.clients.changes, broker.deleted.changes
        facts = broker.config, broker.handlers, tables, broker.store.queues_dropped, broker.divergences.added
        if facts != self._facts:
            self._facts = facts
        return self._facts

    def take(self, conn: Connection, run: FrameRun, permits: Callable[[int], bool] | None = None) -> bytes | None:
        """Hold or answer the next pulls of the run, as far as they are known. `permits` gets the number of each."""
        if (facts := self.facts()) is None:
            return None
        answers = self._take_decided(conn, run, facts, permits)
        decisions = 0
        while run.at < run.frames.count and decisions < DECISIONS_MAX and len(answers) < ANSWER_BYTES_MAX:
            if (permits is not None and not permits(run.at)) or not self._decide(run, facts):
                break
            decisions += 1
            answers += self._take_decided(conn, run, facts, permits)
        return answers or None

    def _take_decided(self, conn: Connection, run: FrameRun, facts: Facts, permits: Callable[[int], bool] | None) -> bytes:
        broker = self.broker
        held = self._held
        now = self._now()
        moment = self._moment(facts)
        history = conn.states[ConnectionHistory]
        holds_max = broker.holds.holds.kernel_holds_max
        taken, answers, answered, commits = held.take(run.frames, run.at, self._decided, moment, conn, history, now, holds_max, permits)
        run.at += taken
        broker.holds.wake_by(held.next_deadline)
        for known, offset in commits:
            broker.offsets.commit(known.group, known.topic, known.queue_id, offset, key=known.name)
        if answered:
            self._record_later()
            if broker.stats.requests is not None:
                ms = (self._now() - now) * 1000
                for known in answered:
                    broker.stats.requests[known.command.code, 0].add(ms)
        return answers

    def serve(self) -> None:
        """One step of the holds whose queues have new messages. Those that the kernel gives back are marked as ordinary holds."""
        answers, given_back = self._held.serve(self._moment(self.facts()))
        for conn, frames in answers:
            conn.post(frames, soon=False)
            conn.flush_now()
        if answers:
            self._record_later()
        if given_back:
            holds = self.broker.holds.holds
            holds.take_back(given_back)
            for hold in given_back:
                holds.mark(*hold.key)

    def _moment(self, facts: Facts | None) -> Moment:
        broker = self.broker
        log = broker.store.log
        return facts, log.blocks.recent, max(log.min_phy, log.max_phy - broker.memory_reach), bool(broker.offsets.resets)

    def _record_later(self) -> None:
        broker = self.broker
        # An idle broker takes no samples, so nobody would look.
        if self._held.tally_count >= TALLIES_MAX or broker.stats.is_idle:
            self._record_tallies()
        elif broker.stats.catch_up is None:
            broker.stats.catch_up = broker.offsets.catch_up = self._record_tallies

    def _record_tallies(self) -> None:
        self.broker.stats.catch_up = self.broker.offsets.catch_up = None
        self._record(self._held.take_tallies())

    def _record(self, delivered: list[Delivered[KnownPull]]) -> None:
        commit_pull = self.broker.offsets.commit_pull
        pulled = self.broker.stats.pulled
        for known, next_offset, answers, messages, size in delivered:
            commit_pull(known.name, known.queue_id, next_offset)
            pulled(known.name, messages, size, answers)

    def _decide(self, run: FrameRun, facts: Facts) -> bool:
        """Whether the next pull of the run has got a new decision."""
        shape = run.frames.shape(run.at)
        if (former := self._decided.get(shape)) is not None and former.facts is facts:
            return False
        self._decided.pop(shape, None)
        try:
            decision = _decision(self.broker, run.command(run.at), facts)
        except TrmqError:  # the handler finds the same refusal
            return False
        if decision is None:
            return False
        self._decided[shape] = decision
        # An outdated decision keeps its queue and its round's handlers in memory, and its consumer may never return. These are the oldest.
        for _ in range(FORGOTTEN_A_DECISION):
            if len(self._decided) > SHAPES_MAX or next(iter(self._decided.values())).facts is not facts:
                self._decided.popitem(last=False)
        return True


def _decision(broker: BrokerState, command: Command, facts: Facts) -> Decision | Unusual | None:
    """A pull becomes known if it is a long poll of an ordinary queue that has had a message, and selects by a few tags at most. None if the
    next pull of this shape may fare otherwise under the same facts."""
    header = command.header(PullMessage)
    config = broker.config
    group = header.consumer_group
    topic = header.topic
    if header.last_read is not None or group not in broker.groups.table or (topic_config := broker.topics.get(topic)) is None:
        return None
    if broker.throttles.get(group) is not None:  # the kernel counts nothing; a pause may end without a change of the table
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
    known = KnownPull(
        broker=broker,
        command=pull.lean(command),
        header=replace(header, proxy_froward_client_id=None),
        group=group,
        topic=topic,
        queue_id=header.queue_id,
        name=f"{topic}@{group}",
        in_doubt=in_doubt(broker, topic),
        queue_number=queue.number,
        deleted_ms=broker.deleted.seen.get(topic, 0),
        divergences=broker.divergences.added,
    )
    return kernel.native.Decision(
        known=known,
        facts=facts,
        index=queue.index,
        queue=(topic, header.queue_id),
        binary=command.serialize != JSON,
        version=VERSION,
        room=(most, size),
        tags_codes=None if codes is None else list(codes),
        unpacks=pull.unpacks(header),
        units_max=most if codes is None else max(FILTER_SCAN_BYTES_MAX // UNIT_SIZE, most),
        wait_s=wait_ms / 1000,
        commits=bool(header.sys_flag & PULL_COMMIT_OFFSET),
    )


class Unusual(Struct, gc=False):
    """The handler takes the pulls of this shape."""

    facts: Facts


class KnownPull(Struct, kw_only=True, eq=False):
    """Python's part of a `Decision`."""

    broker: BrokerState
    command: Command
    header: PullMessage
    """Of the first pull. Later ones have other offsets."""
    group: str
    topic: str
    queue_id: int
    name: str
    """`topic@group`."""
    in_doubt: bool
    queue_number: int
    deleted_ms: int
    divergences: int

    def needs_handler(self, conn: Connection) -> bool:
        """To check a connection's first offset, or to announce a reset. The kernel asks once for a connection, and not for each pull."""
        pull.note_puller(self.broker, conn, self.header)
        history = conn.states[ConnectionHistory]
        is_checked = history.served.get((self.group, self.queue_number)) == as_served(self.broker, conn, self.group)
        if (self.in_doubt or self.group in history.trail_groups) and not is_checked:
            return True
        return self.queue_id in self.broker.offsets.resets.get(self.name, ())

    def ordinary_hold(
        self, conn: Connection, opaque: int, asked_offset: int, commit_offset: int, offset: int, deadline: float
    ) -> Hold[Connection]:
        """The hold as the handler would have it by now."""
        command = replace(self.command, opaque=opaque)
        header = replace(self.header, queue_offset=asked_offset, commit_offset=commit_offset)
        held = pull.HeldPull(self.broker, command, header, self.deleted_ms, self.divergences)
        return Hold(conn, (self.topic, self.queue_id), offset, deadline, held)
