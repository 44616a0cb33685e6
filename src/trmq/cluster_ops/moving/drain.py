"""Takes broker groups out of the producers' routes, and empties them.

`drain_groups` checks that a drain is possible, changes the routes, and runs a `Drain`. That takes a *look* at the groups every few
seconds: it moves timers and dead letters to other groups, and counts what is left for consumers.

A group is drained when it holds nothing for applications, and none of its queues has grown for as long as clients keep a route. The
second condition finds a client that still sends. It is also needed because the counts of one look are taken at different moments. A
message that passes from the timers to its topic between two counts may be in neither, but it makes a queue grow.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import aclosing
from functools import partial

import attrs
import trio

from trmq.client.admin.tables import definition
from trmq.errors import ConfigError, TrmqError
from trmq.message import CHECK_MAX_TOPIC, DLQ_PREFIX, RETRY_PREFIX, TIMER_TOPIC

from .broker_group import BrokerGroup, Spans
from .clocks import LEAD_MAX_MS, leads_ms
from .copies import Move
from .dead_letters import move_dead_letters, unmoved
from .lease import Lease
from .marks import set_mark
from .members import Broadcasters
from .order import Ordered
from .readers import check_stale_offsets, lags_of, readers_of
from .remains import BROADCASTS, DEAD_LETTERS, TIMERS, Remains, remains_of, watched_queues
from .routes import RouteChange, change_routes, check_order
from .session import LOOK_S, Groups, MoveContext, listed
from .settings import check_access
from .timers import PendingTimers

MOVE_AFTER_S = 60.0
"""By default, only timers that are due later than this are moved. A move ends with a recall, which must arrive before the timer is due."""
MOVE_AFTER_MIN_S = 10.0
"""The lowest value that an operator may choose for that time."""

WRITTEN_S = 5.0
"""The status names the topics that grew within this time."""


@attrs.frozen
class DrainOptions:
    """The operator's choices for a drain."""

    ordered: Ordered | None = None
    """What to do with ordered topics. With None, the drain is refused if it would change the queues of one."""
    move_timers_after_s: float = MOVE_AFTER_S
    """Timers that are due within this time are not moved. The drain waits for their delivery."""
    force: bool = False
    """Go on although the drain cannot vouch for some topics. Do not wait for broadcasting consumers, nor for the offsets that their
    groups have at the broker."""


async def drain_groups(session: MoveContext, drained: Sequence[str], options: DrainOptions) -> None:
    """Drain these broker groups, and return when they can be stopped. The call can be repeated.

    Raises `ConfigError`, either before any change or from `end_pause`.
    """
    if not options.move_timers_after_s >= MOVE_AFTER_MIN_S:
        raise ConfigError(
            f"--move-timers-after must be at least {MOVE_AFTER_MIN_S:.0f} s, or a scheduled message may become due while it is moved"
        )
    await session.check_names(drained)
    await session.internals.name_servers.require_right_to_change()
    groups = await session.patiently(session.groups)
    for broker in (groups[name] for name in drained):
        if broker.is_earlier_trmq:
            raise ConfigError(
                f"nothing was changed: {broker.name} runs an earlier release of trmq, which would make sends fail while it is drained; "
                "upgrade it"
            )
        if not options.force:
            await _check_countable(broker)
            await session.patiently(partial(_check_offsets, session, broker.name))
            await _check_key_indexes(broker, _others(groups, drained))
    if options.force:
        session.report.say(
            "warning: with --force, the drain waits for no broadcasting consumer, and copies messages even to brokers without a key index"
        )
    plan = partial(_plan, drained)
    in_order = await check_order(session, list(groups), plan, options.ordered, force=options.force)
    await change_routes(session, list(groups), plan, in_order, options.ordered, force=options.force)
    session.report.say(f"the routes direct no producer to {listed(drained)} any more")
    await Drain(session, drained, options).run()


async def undo_drain(session: MoveContext, names: Sequence[str], ordered: Ordered | None = None) -> None:
    """Put drained groups back into the producers' routes. Messages that were moved stay where they are."""

    async def plan(groups: Groups) -> RouteChange:
        return RouteChange(opened=names)

    async def compare_access() -> None:
        groups = await session.groups(names)
        for closed in (groups[name] for name in names if not groups[name].is_open):
            models = [one for one in _others(groups, names) if one.users_topics.keys() & closed.users_topics.keys()]
            await check_access(closed, models, was_in_use=True)

    await session.check_names(names)
    await session.patiently(compare_access)
    # The operator may need these groups just because another one is down. So all groups must answer only if sends are to be paused.
    everyone = list(await session.patiently(partial(session.groups, None if ordered is Ordered.pause else names)))
    await change_routes(session, everyone, plan, await check_order(session, everyone, plan, ordered), ordered)
    session.report.say(f"the routes direct producers to {listed(names)} again")
    await finish_moves(session, names)


async def finish_moves(session: MoveContext, names: Sequence[str]) -> None:
    """Recall the timers that an interrupted drain has copied, in groups that are in use again. Else they are delivered twice."""

    async def step() -> list[str]:
        groups = await session.groups(names)
        for source in (groups[name] for name in names):
            timers = PendingTimers()
            await timers.scan(source, await source.span(TIMER_TOPIC, 0), partial(_show_scan, session))
            async with aclosing(Lease(source, session.name)) as lease:
                await timers.finish_moves(Move(source, _peers(groups, source), lease), (), lambda count: session.note_progress())
        return await session.absent(groups)

    if absent := await session.patiently(step):
        session.report.say(
            f"warning: if a drain was interrupted, {listed(absent)} may have copies of scheduled messages; repeat this command when that "
            "broker group is back"
        )


def _show_scan(session: MoveContext, left: int) -> None:
    session.report.status(f"reading scheduled messages: {left:,} to go")


def _peers(groups: Groups, source: BrokerGroup) -> list[BrokerGroup]:
    return [one for one in groups.values() if one is not source]


async def _plan(drained: Collection[str], groups: Groups) -> RouteChange:
    """The change of routes that closes the `drained` groups. Raises `ConfigError` if a topic would be left without a queue for sends.

    If no other group takes a topic's sends, the change opens it where `add --ordered later` has prepared it.
    """
    change = RouteChange(closed=drained)
    new_homes = dict[str, set[str]]()
    routed = {name: one for name, one in groups.items() if not one.awaits_users}
    for name in drained:
        homeless = {topic for topic in groups[name].users_topics if groups[name].takes(topic) and not change.takers(routed, topic)}
        homeless -= groups[name].static_topics
        for other in _others(groups, drained):
            new_homes.setdefault(other.name, set()).update(await other.prepared(homeless))
        if homeless := homeless.difference(*new_homes.values()):
            raise ConfigError(
                f"nothing was changed: no other broker group accepts sends for {listed(homeless)}; run `trmq cluster add OTHER --like "
                f"{name}` first"
            )
    if not _others(groups, drained):
        raise ConfigError("nothing was changed: no other broker group accepts sends; start one, and run `trmq cluster add` for it")
    return attrs.evolve(change, new_homes=new_homes)


def _others(groups: Groups, drained: Collection[str]) -> list[BrokerGroup]:
    """The open groups that are not being drained. Those in the cluster of a drained group come first.

    A group that awaits its users is in no route, so it does not count.
    """
    clusters = {groups[name].cluster for name in drained}
    others = [one for one in groups.values() if one.is_open and not one.awaits_users and one.name not in drained]
    return sorted(others, key=lambda one: one.cluster not in clusters)


async def _check_countable(broker: BrokerGroup) -> None:
    """Raises `ConfigError` if the group has messages that a lag of 0 says nothing about."""
    own = broker.users_topics
    compacted = [topic for topic, config in own.items() if config.attributes.get("cleanup.policy") == "COMPACTION"]
    lite = [topic for topic, config in own.items() if config.attributes.get("message.type") == "LITE"]
    used = {topic for (topic, _), span in (await broker.spans([*compacted, *lite])).items() if span.stop}
    keys = [key for key in ("popConsumerKVServiceEnable", "timerRocksDBEnable", "transRocksDBEnable") if broker.config.get(key) == "true"]
    for found, problem in (
        (broker.static_topics, "has queues of the static topics {}: move them with `mqadmin remappingStaticTopic`"),
        (used.intersection(compacted), "has the latest values of the compaction topics {}: send them again after the drain"),
        (used.intersection(lite), "cannot count the lag of the lite topics {}: make sure that their consumers have read them"),
        (keys, "does not show what it keeps in RocksDB ({}): wait until that is delivered"),
    ):
        if found:
            raise ConfigError(f"nothing was changed: {broker.name} {problem.format(listed(found))}, and give --force")


async def _check_offsets(session: MoveContext, name: str) -> None:
    broker = (await session.groups([name]))[name]
    await check_stale_offsets(broker, broker.users_topics)


async def _check_key_indexes(source: BrokerGroup, others: Sequence[BrokerGroup]) -> None:
    """Raises `ConfigError` if `source` has timers or dead letters, and one of the `others` has no key index to find their copies."""
    if lacking := [one.name for one in others if not one.has_key_index]:
        letters = await source.spans([topic for topic in source.topics if topic.startswith(DLQ_PREFIX)])
        if any(letters.values()) or await source.span(TIMER_TOPIC, 0):
            raise ConfigError(
                f"nothing was changed: {listed(lacking)} has no key index, so after an interruption the scheduled messages and dead "
                f"letters of {source.name} would be copied twice; set messageIndexEnable=true there, or give --force"
            )


async def _keep_out_of_routes(source: BrokerGroup, others: Sequence[BrokerGroup]) -> bool:
    """Take `source` out of the producers' routes again, and return whether it was in them.

    Each look does this, because the change can be lost in a failover, and a broker that was down has missed it.
    """
    if source.separates_routes:
        return await source.withdraw_routes()
    # A producer's first send can still create a topic at Apache's broker. Another group must have it before it is withdrawn here.
    for topic in source.routed_topics:
        if others and not any(topic in one.topics for one in others):
            await others[0].write_topic(definition(source.topics[topic]))
    # Some consumers send a failed message to any queue of their retry topic.
    retries = [topic for topic in source.topics if topic.startswith(RETRY_PREFIX) and source.takes(topic)]
    await source.withdraw_topics([topic for topic in retries if any(one.takes(topic) for one in others)])
    return await source.withdraw_routes()


@attrs.define
class Watch:
    """What the looks at one master have seen: its timers, and when its queues last grew. Times are Trio's."""

    master: tuple[str, str]
    """The master's address and boot time. Another master, or a restart, begins a new `Watch`."""
    began_at: float
    timers: PendingTimers = attrs.Factory(PendingTimers)
    spans: Spans | None = None
    grew_at: dict[str, float] = attrs.Factory(dict)
    """For each topic: when a look last found that one of its queues had grown."""

    def see(self, spans: Spans) -> None:
        """Take the queue ranges of a new look, and note the topics whose ends have moved."""
        for (topic, queue_id), span in spans.items():
            if self.spans is not None and span.stop != self.spans.get((topic, queue_id), range(0)).stop:
                self.grew_at[topic] = trio.current_time()
        self.spans = spans

    @property
    def quiet_since(self) -> float:
        return max([self.began_at, *self.grew_at.values()])


class Drain:
    """Empties groups that have left the routes. It looks at them again and again, and moves timers and dead letters away."""

    def __init__(self, session: MoveContext, names: Sequence[str], options: DrainOptions) -> None:
        self._session = session
        self._names = names
        self._options = options
        self._watches: dict[str, Watch] = {}
        self._moved = Counter[str]()
        self._broadcasters = {name: Broadcasters() for name in names}
        self._most = 1
        """The largest count of remaining messages so far. The progress is measured against it."""
        self._is_closing = False
        """The last look has found the groups drained."""

    async def run(self) -> None:
        """Look until the groups are drained, make them read-only, and confirm that with one more look. Then mark them as drained."""
        session = self._session
        while True:
            began_at = trio.current_time()
            was_closing = self._is_closing
            self._is_closing = await session.patiently(self._look)
            if was_closing and not self._is_closing:
                # A late message has come. The next look must at once make Apache's broker writable again, so that it takes the message back
                # if a consumer fails it.
                continue
            # A send may arrive just before the group refuses them, so one more look follows.
            if self._is_closing and not await session.patiently(self._refuse_sends):
                break
            await trio.sleep(max(LOOK_S, min(trio.current_time() - began_at, session.routes_s / 4)))
        await session.patiently(self._conclude)

    async def _look(self) -> bool:
        """Look at each group once, and show the status. Returns whether all groups are drained."""
        groups = await self._session.groups(self._names)
        remains = Remains()
        for name in self._names:
            remains += await self._look_at(groups[name], groups)
        now = trio.current_time()
        total = remains.counts.total()
        quiet_left_s = max(watch.quiet_since for watch in self._watches.values()) + self._session.routes_s - now
        written = {topic for watch in self._watches.values() for topic, at in watch.grew_at.items() if now - at < WRITTEN_S}
        parts = [str(remains)] if total else []
        if written:
            parts.append(f"still receiving messages: {listed(written, 3)}")
        elif quiet_left_s > 0:
            parts.append(f"waiting for late sends: {quiet_left_s:.0f} s")
        parts += [watch.timers.obstacle for watch in self._watches.values() if watch.timers.obstacle]
        if remains.counts[BROADCASTS]:
            behind = {member for seen in self._broadcasters.values() for member in seen.behind()}
            parts.append(f"waiting for the broadcasting consumers {listed(behind, 2)}; --force would not wait")
        self._most = max(self._most, total)
        self._session.report.status("; ".join(parts) or "nothing remains", 1 - total / self._most)
        return not total and quiet_left_s <= 0

    async def _look_at(self, source: BrokerGroup, groups: Groups) -> Remains:
        """Move the far timers and the dead letters of one group, and return what remains in it."""
        session = self._session
        others = _others(groups, self._names)
        master = source.tables.address, (await source.runtime_info()).get("bootTimestamp", "")
        watch = self._watches.get(source.name)
        if await _keep_out_of_routes(source, others) or watch is None or watch.master != master:
            watch = self._watches[source.name] = Watch(master, trio.current_time())
        watch.see(spans := await watched_queues(source))
        if not (source.separates_routes or source.is_writable) and not self._is_closing:
            # A pause or an earlier drain has left Apache's broker read-only. It would refuse the messages that consumers fail.
            await source.accept_sends()
        async with aclosing(Lease(source, session.name)) as lease:
            move = Move(source, _peers(groups, source), lease, await session.absent(groups))
            try:
                await watch.timers.scan(source, spans[TIMER_TOPIC, 0], partial(_show_scan, session))
                await self._move_timers(move, watch.timers, others)
            except TrmqError:
                # The next look scans all timers again: the same master may return with a shorter log, or a scanned record has expired.
                del self._watches[source.name]
                raise
            if others:
                await move_dead_letters(move, others[0], await unmoved(source, spans), partial(self._count_moved, DEAD_LETTERS))
        remains = await remains_of(source, spans, watch.timers.by_topic(), force=self._options.force)
        remains.counts[DEAD_LETTERS] = sum(map(len, (await unmoved(source, spans)).values()))
        await self._broadcasters[source.name].look(source, spans)
        if not self._options.force:
            remains.counts[BROADCASTS] = sum(self._broadcasters[source.name].behind().values())
        return remains

    async def _move_timers(self, move: Move, timers: PendingTimers, others: Sequence[BrokerGroup]) -> None:
        """Move the far timers to groups that take their topics. A group whose clock differs too much from the source's gets none."""
        homes = {topic: [one for one in others if one.takes(topic)] for topic in move.source.users_topics}
        far_ms = partial(self._far_ms, timers)
        far = timers.far(homes, far_ms())
        on_moved = partial(self._count_moved, TIMERS)
        leads = await leads_ms(move.source, others) if far else {}
        if skewed := [name for name, ms in leads.items() if abs(ms) > LEAD_MAX_MS]:
            homes = {topic: [one for one in takers if one.name not in skewed] for topic, takers in homes.items()}
            far = timers.far(homes, far_ms())
        await timers.finish_moves(move, far, on_moved)
        await timers.end_recalls(move.source, far, self._session.report.say)
        await timers.move(move._replace(leads_ms=leads), homes, far_ms, on_moved)
        if skewed:
            timers.obstacle = (
                f"no scheduled message is moved to {listed(skewed)}, whose clock differs from that of {move.source.name}: synchronise the "
                "clocks"
            )

    def _far_ms(self, timers: PendingTimers) -> float:
        """The time (ms since the epoch) after which a timer must be due to be moved.

        It counts from the later of two clocks, because the broker's deliveries may be behind, and so may this machine's clock.
        """
        return max(timers.now_ms(), self._session.internals.wall_ms()) + self._options.move_timers_after_s * 1000

    def _count_moved(self, kind: str, count: int) -> None:
        self._moved[kind] += count
        self._session.note_progress()
        self._session.report.status(f"moving {kind}: {self._moved[kind]:,}")

    async def _refuse_sends(self) -> bool:
        """Make all groups read-only. Returns whether one of them was writable until now."""
        groups = await self._session.groups(self._names)
        return any([await groups[name].refuse_sends() for name in self._names])

    async def _conclude(self) -> None:
        """Mark the groups as drained at the name servers, and tell the operator what was moved and what stays."""
        groups = await self._session.groups(self._names)
        lines = []
        for name in self._names:
            lines += await _left_behind(groups[name], self._watches[name].spans or {}, self._broadcasters[name])
            await set_mark(self._session.internals, name)
        if self._moved[TIMERS]:
            lines.append(f"timers moved: {self._moved[TIMERS]:,}; these scheduled messages cannot be recalled any more")
        if self._moved[DEAD_LETTERS]:
            lines.append(f"dead letters moved: {self._moved[DEAD_LETTERS]:,}")
        for line in [*lines, *(f"{name} is drained: stop its brokers, and run `trmq ha retire {name}`" for name in self._names)]:
            self._session.report.say(line)


async def _left_behind(broker: BrokerGroup, spans: Spans, broadcasters: Broadcasters) -> list[str]:
    """Sentences about messages that the drain has not waited for."""
    found = []
    own = broker.users_topics
    readers = await readers_of([broker])
    if unread := {topic for (topic, _), span in spans.items() if span and topic in own and topic not in readers}:
        found.append(f"warning: no consumer group has an offset in {listed(unread)}; their messages stay in {broker.name}")
    skipped = Counter[str]()
    for lag in await lags_of(broker, spans):
        skipped[lag.group] += lag.size
    for group, count in sorted(skipped.items()):
        found.append(
            f"warning: group {group} has a lag of {count:,} in {broker.name}; if it has consumers in clustering mode, let them catch up"
        )
    if behind := broadcasters.behind():
        found.append(f"warning: the broadcasting consumers {listed(behind)} have not finished the messages of {broker.name}")
    if broadcasters.lags:
        found.append(f"warning: if the broadcasting groups {listed(broadcasters.lags)} have stopped consumers, let these catch up first")
    stopped = {group for group, online in (await broker.consumers()).items() if not online.client_ids}
    if unknown := stopped.difference(broadcasters.lags, *readers.values()):
        found.append(
            f"warning: the consumer groups {listed(unknown)} are stopped and have no offsets; if they broadcast, let them catch up before "
            f"you stop {broker.name}"
        )
    if given_up := await broker.span(CHECK_MAX_TOPIC, 0):
        found.append(
            f"warning: {len(given_up):,} transactions that exceeded the maximum number of checks stay in {broker.name}, in "
            f"{CHECK_MAX_TOPIC}"
        )
    return found
