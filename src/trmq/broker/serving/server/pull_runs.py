"""The fast path of consumers that keep up: decides which of their pulls the Rust kernel may hold and answer without the Python handler.

Such a consumer repeats one request with other offsets. The request without those numbers is the pull's *shape*. A master checks
the first pull of a shape, and its `Decision` is valid until a table changes. With it, the kernel holds a pull at the queue's end without a
check or a read, and answers it from the newest writes of the log. This module makes the decisions, and records what the kernel has done.

Commits apply at once. The statistics are read seldom, so the kernel keeps a *tally* of the answers for each decision until they are read.

Nothing is refused here. Any other pull goes to `handlers.consume.pull`, also while it is held. So that module is the reference
implementation, and tests compare the bytes of both paths.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

import trio
from msgspec import Struct
from msgspec.structs import replace

from trmq import kernel
from trmq.broker.base.latest import Latest
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.services.clients.holds import Hold
from trmq.broker.serving.handlers.consume import pull
from trmq.broker.serving.positions.offset_check import as_served, in_doubt
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.common.message_filter import TAG
from trmq.errors import TrmqError
from trmq.log.base.index_files import UNIT_SIZE
from trmq.log.reader import FILTER_SCAN_BYTES_MAX
from trmq.remoting import Connection
from trmq.wire.codes import JSON, VERSION, RequestCode
from trmq.wire.command import Command
from trmq.wire.frame import FrameRun
from trmq.wire.headers.pull import PULL_COMMIT_OFFSET, PULL_SUBSCRIPTION, PULL_SUSPEND, PullMessage

if TYPE_CHECKING:
    from trmq._kernel import Decision, Delivered, HeldPulls, Moment

PULL_CODES = frozenset(map(int, (RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE)))

SHAPES_MAX = 32_768
"""The most decisions that are kept. At the limit, the oldest is forgotten."""
TAGS_MAX = 32
"""The most tags of a pull that the kernel serves. A decision takes 2 KiB, and up to 5 KiB with this many tags."""

FORGOTTEN_A_DECISION = 4
"""Each new decision removes at most this many old ones."""
TALLIES_MAX = 512
"""At this many tallies, they are recorded although nobody reads the statistics. That keeps the step short which records them."""

# No further decision is made after this much work, so that the reader can write its answers and let other connections go first.
ANSWER_BYTES_MAX = 64 << 10
DECISIONS_MAX = 16

Facts: TypeAlias = tuple[object, ...]
"""The broker's settings, its round and handlers, and the change counters of its tables. See `PullRuns.facts`."""


class PullRuns:
    """Makes and keeps the kernel's decisions about pulls. A broker with the kernel has one, which its ports share."""

    def __init__(self, opened: OpenStore, latest_round: Latest[Round]) -> None:
        broker = opened.broker
        self.broker = broker
        self.opened = opened
        self._latest_round = latest_round
        self._decided: OrderedDict[bytes, Decision | Unusual] = OrderedDict()
        """By shape, the oldest first. An entry is valid only while its `facts` are the present ones."""
        self._facts: Facts = ()
        self._now = trio.lowlevel.current_clock().current_time
        self._held: HeldPulls[KnownPull, Connection, Hold[Connection]] = kernel.native.HeldPulls()
        broker.holds.holds.in_kernel = self._held
        broker.holds.serve_in_kernel = self.serve

    def facts(self) -> Facts | None:
        """What a decision depends on. It is the same object until one of them changes. None while the handler takes all pulls.

        Resets and the connection's history are looked up for each pull. A deletion that expires only ends a doubt."""
        broker = self.broker
        opened = self.opened
        if broker.is_slave or broker.rounds.between or (opened.failover is not None and not opened.replica.may_serve_reads):
            return None
        tables = broker.topics.version, broker.groups.version, broker.clients.changes, broker.deleted.changes
        round_ = self._latest_round.require()
        facts = broker.config, round_, round_.handlers, tables, opened.store.open_queues.dropped, broker.divergences.added
        if facts != self._facts:
            self._facts = facts
        return self._facts

    def take(self, conn: Connection, run: FrameRun, permits: Callable[[int], bool] | None = None) -> bytes | None:
        """Hold or answer the next pulls of the run, as far as they have or get a decision, and advance `run.at`.

        Returns the frames of the answers, or None if there are none. Under access control, `permits` gets the number of a pull in the
        run, and says whether its user may send it.
        """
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
        """Let the kernel take the next pulls that have a valid decision, and store their commits. Returns the frames of the answers."""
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
        """Let the kernel answer some held pulls whose queues have new messages.

        It gives back those that it cannot judge. They become ordinary holds, and are marked so that the handler runs them again.
        """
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
        """The present state for the kernel: the facts, the newest writes, the lowest log offset to serve, and pending resets."""
        broker = self.broker
        log = self.opened.store.log
        return facts, log.blocks.recent, max(log.min_phy, log.max_phy - broker.memory_reach), bool(broker.offsets.resets)

    def _record_later(self) -> None:
        """Arrange that the kernel's tallies are recorded when the statistics or the pulled offsets are read next, or record them now."""
        broker = self.broker
        # An idle broker takes no samples of its statistics, so nothing would ask for the tallies.
        if self._held.tally_count >= TALLIES_MAX or broker.stats.is_idle:
            self._record_tallies()
        elif broker.stats.catch_up is None:
            broker.stats.catch_up = broker.offsets.pulled.catch_up = self._record_tallies

    def _record_tallies(self) -> None:
        self.broker.stats.catch_up = self.broker.offsets.pulled.catch_up = None
        self._record(self._held.take_tallies())

    def _record(self, delivered: list[Delivered[KnownPull]]) -> None:
        """Add the kernel's tallies to the statistics, and note how far each group has pulled."""
        note_pull = self.broker.offsets.pulled.note
        pulled = self.broker.stats.pulled
        for known, next_offset, answers, messages, size in delivered:
            note_pull(known.name, known.queue_id, next_offset)
            pulled(known.name, messages, size, answers)

    def _decide(self, run: FrameRun, facts: Facts) -> bool:
        """Make a decision for the next pull of the run. Returns False if its shape has a valid one already, or can get none now."""
        shape = run.frames.shape(run.at)
        if (former := self._decided.get(shape)) is not None and former.facts is facts:
            return False
        self._decided.pop(shape, None)
        try:
            decision = _decision(self._latest_round.require(), run.command(run.at), facts)
        except TrmqError:  # the handler finds the same refusal
            return False
        if decision is None:
            return False
        self._decided[shape] = decision
        # An outdated decision keeps its queue and its round in memory, and its consumer may never return. These are the oldest.
        for _ in range(FORGOTTEN_A_DECISION):
            if len(self._decided) > SHAPES_MAX or next(iter(self._decided.values())).facts is not facts:
                self._decided.popitem(last=False)
        return True


def _decision(round_: Round, command: Command, facts: Facts) -> Decision | Unusual | None:
    """Decide who serves the pulls of this shape. Raises the refusal of `pull.check`.

    The kernel gets a `Decision` for a long poll of an ordinary queue that has had a message, if it selects by a few tags at most.
    `Unusual` leaves the shape to the handler until the facts change. None leaves only this pull to the handler, because the next one may
    be judged otherwise under the same facts.
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(PullMessage)
    config = broker.config
    group = header.consumer_group
    topic = header.topic
    if header.last_read is not None or group not in broker.groups.table or (topic_config := broker.topics.get(topic)) is None:
        return None
    # The group is limited or paused, and the kernel does not count messages for that. A pause may end without a change of the facts.
    if broker.throttles.get(group) is not None:
        return None
    wait_ms = pull.hold_ms(config, header) if header.sys_flag & PULL_SUSPEND else 0
    if wait_ms <= 0 or header.lite_topic or header.own_place or (header.expression_type or TAG) != TAG:
        return Unusual(facts)
    if round_.handlers[command.code] is not pull.pull_message or pull.reads_differently(broker, topic_config):
        return Unusual(facts)
    if (queue := opened.store.opened_queue((topic, header.queue_id))) is None or not queue.index.max_offset:
        return None
    subscription = pull.check(opened, header)
    # A shape names no member. So the handler must find the puller's own filter, and what the other members want.
    needs_member = not header.sys_flag & PULL_SUBSCRIPTION and broker.disputes.concerns(group)
    if needs_member or broker.disputes.contest(group, topic, subscription.interest) is not None:
        return Unusual(facts)
    codes = None if subscription.tags is None else subscription.tags.codes
    if subscription.kind != TAG or len(codes or ()) > TAGS_MAX:
        return Unusual(facts)
    most, size = pull.asked(header, config.max_transfer_count_on_message_in_memory, config.max_transfer_bytes_on_message_in_memory)
    opened.store.log.blocks.keep_recent_writes()
    known = KnownPull(
        round=round_,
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
    """Python's part of a `Decision`: what is needed to record the kernel's answers, or to turn its hold into an ordinary one."""

    round: Round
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
    """As in `HeldPull`, and so is `divergences`."""
    divergences: int

    def needs_handler(self, conn: Connection) -> bool:
        """Whether the handler must take this pull, to check the connection's first offset or to announce a reset.

        The kernel asks once for a connection, and not for each pull.
        """
        pull.note_puller(self.round.broker, conn, self.header)
        history = conn.states[ConnectionHistory]
        is_checked = history.served.get((self.group, self.queue_number)) == as_served(self.round.broker, conn, self.group)
        if (self.in_doubt or self.group in history.trail_groups) and not is_checked:
            return True
        return self.queue_id in self.round.broker.offsets.resets.get(self.name, ())

    def ordinary_hold(
        self, conn: Connection, opaque: int, asked_offset: int, commit_offset: int, offset: int, deadline: float
    ) -> Hold[Connection]:
        """Turn a hold of the kernel into the one that the handler would have by now.

        `asked_offset` is the offset in the request, and `offset` the one at which the pull waits.
        """
        command = replace(self.command, opaque=opaque)
        header = replace(self.header, queue_offset=asked_offset, commit_offset=commit_offset)
        held = pull.HeldPull(self.round, command, header, self.deleted_ms, self.divergences)
        return Hold(conn, (self.topic, self.queue_id), offset, deadline, held)
