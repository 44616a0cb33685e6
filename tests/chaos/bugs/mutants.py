"""Seeded bugs of replication. Each removes one protection, and lists the clauses that it breaks and the scenarios that show it."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import attrs
import trio

from support.patching import wrap
from support.seeded import Patch, bug
from trmq import kernel
from trmq.broker.base.commit.pending_acks import AckBoard, PendingAcks, SendAnswer
from trmq.broker.services.cluster.replication import Replication
from trmq.broker.serving.handlers.produce import send as send_handler
from trmq.broker.serving.server.ports import MainPort
from trmq.client.send import failover
from trmq.client.send.sender import Sender
from trmq.client.values.retry import Verdict
from trmq.errors import ConnectionLost, RemoteProtocolError
from trmq.log import truncate
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.follower import Follower
from trmq.log.recovery.log_end import LogEnd
from trmq.message import MessageQueue
from trmq.replica import join_protocol, quorum
from trmq.replica.master_session import MasterSession
from trmq.replica.quorum import Replicas
from trmq.replica.slave import Reporter, Slave
from trmq.replica.slave_session import SlaveSession
from trmq.replica.transfer import MasterEnd, PeerRefused, SlaveEnd, encode_report
from trmq.route import selection
from trmq.route.latency import LatencyFaults
from trmq.route.registry import Registry
from trmq.route.selection import RoundRobin
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.command import encode_response

# --- quorum


@bug("P-ACK-1", stories=("one_slave_twice",))
def two_connections_count_twice(patch: Patch) -> None:
    patch.setattr(quorum, "counted", lambda acks, allowed: acks)


@bug("P-ACK-1", "P-ACK-8", "P-LOSS-1", stories=("disk_dies_in_flight",))
def ack_before_report(patch: Patch) -> None:
    patch.setattr(Replicas, "held", lambda self, need: quorum.EVERYTHING)


@bug("P-ACK-6", stories=("not_enough_in_sync",))
def lowered_to_one(patch: Patch) -> None:
    """enableAutoInSyncReplicas ignores the minimum and waits for no slave."""
    patch.setattr(quorum, "lowered", lambda need, in_sync, minimum: 1)


@bug("P-ACK-17", stories=("a_spare_slave_stays_away",))
def the_quorum_is_never_lowered(patch: Patch) -> None:
    """enableAutoInSyncReplicas has no effect."""
    patch.setattr(quorum, "lowered", lambda need, in_sync, minimum: need)


@bug("P-ACK-7", stories=("not_enough_in_sync",))
def gap_ignored(patch: Patch) -> None:
    patch.setattr(Replicas, "in_sync", lambda self, max_phy, gap: 1 + self.present)


@bug("P-ACK-9", stories=("one_slave_twice",))
def nobody_is_enough(patch: Patch) -> None:
    """With no slave connected, the master needs no ack."""
    wrap(patch, Replicas, "held", lambda original, self, need: original(self, need) if self.acks() else quorum.EVERYTHING)
    patch.setattr(Replicas, "connected", property(lambda self: 1))


@bug("P-ACK-9", stories=("one_slave_twice",))
def waits_for_nobody(patch: Patch) -> None:
    """With no slave connected, the master waits for the whole timeout."""
    patch.setattr(Replicas, "connected", property(lambda self: 1))


# --- the wire


def believe(patch: Patch, believed: Callable[[MasterEnd, int, int], bool]) -> None:
    def report(original: Any, self: MasterEnd, offset: int, max_phy: int) -> None:
        if believed(self, offset, max_phy):
            self.acked = offset
            self.requested = offset if self.requested is None else self.requested
        else:
            original(self, offset, max_phy)

    wrap(patch, MasterEnd, "_report", report)


@bug("P-HA-4", "P-ACK-1", "P-ACK-8", stories=("false_reports",))
def believes_any_report(patch: Patch) -> None:
    """A report beyond the log counts (apache/rocketmq #3015, #1155)."""
    believe(patch, lambda end, offset, max_phy: offset > max_phy)


@bug("P-HA-4", stories=("false_reports",))
def falling_report_believed(patch: Patch) -> None:
    believe(patch, lambda end, offset, max_phy: 0 <= offset < end.acked)


@bug("P-HA-1", "P-HA-4", "P-LOSS-1", stories=("longer_slave_returns", "longer_slave"))
def longer_slave_accepted(patch: Patch) -> None:
    """The master serves a slave whose log is longer than its own (ref:ha#H6)."""
    patch.setattr(join_protocol, "may_follow", lambda log, join: "follow")
    believe(patch, lambda end, offset, max_phy: offset > max_phy and end.requested is None)


@bug("P-HA-2", stories=("small_pieces",))
def slice_from_wrong_place(patch: Patch) -> None:
    def begin(original: Any, self: MasterEnd, *args: Any, **kwargs: Any) -> int:
        self.next_offset = int(original(self, *args, **kwargs)) // 300 * 300
        return self.next_offset

    wrap(patch, MasterEnd, "begin", begin)


@bug("P-HA-2", stories=("small_pieces",))
def piece_crosses_segment(patch: Patch) -> None:
    wrap(patch, MasterEnd, "next_slice", lambda original, self, max_phy, segment: original(self, max_phy, 1 << 40))


@bug("P-HA-2", stories=("small_pieces",))
def pieces_too_long(patch: Patch) -> None:
    def next_slice(original: Any, self: MasterEnd, max_phy: int, segment: int) -> Any:
        self.batch_bytes = 1 << 30
        return original(self, max_phy, segment)

    wrap(patch, MasterEnd, "next_slice", next_slice)


@bug("P-HA-7", stories=("stream_cut_anywhere",))
def header_must_arrive_whole(patch: Patch) -> None:
    def feed(original: Any, self: SlaveEnd, data: Any) -> Any:
        self._head = b""
        return original(self, data)

    wrap(patch, SlaveEnd, "feed", feed)


@bug("P-HA-7", stories=("stream_cut_anywhere",))
def word_must_arrive_whole(patch: Patch) -> None:
    def receive(original: Any, self: MasterEnd, data: Any, max_phy: int) -> Any:
        self._rest = b""
        return original(self, data, max_phy)

    wrap(patch, MasterEnd, "receive", receive)


@bug("P-HA-8", stories=("late_slave",))
def empty_slave_starts_late(patch: Patch) -> None:
    """An empty slave gets the last segment only, whatever is configured (ref:ha#H1)."""

    def begin(original: Any, self: MasterEnd, min_phy: int, max_phy: int, segment: int, *, last_segment: bool = False) -> int:
        return int(original(self, min_phy, max_phy, segment, last_segment=True))

    wrap(patch, MasterEnd, "begin", begin)


# --- routes and producers


@bug("P-RT-1", stories=("registrations",))
def unregistered_stays(patch: Patch) -> None:
    def unregister(original: Any, self: Registry, members: Any) -> Any:
        return original(self, [member for member in members if member.broker_id])

    wrap(patch, Registry, "unregister", unregister)


@bug("P-RT-1", stories=("registrations",))
def one_address_two_ids(patch: Patch) -> None:
    def register(original: Any, self: Registry, member: Any, *args: Any, **kwargs: Any) -> Any:
        group = self._groups.get(member.broker_name)
        before = {} if group is None else dict(group.broker_addrs)
        found = original(self, member, *args, **kwargs)
        kept = {id: address for id, address in before.items() if address == member.address}
        self._groups[member.broker_name].broker_addrs.update(kept)
        return found

    wrap(patch, Registry, "register", register)


@bug("P-RT-2", stories=("registrations",))
def lost_links_stay(patch: Patch) -> None:
    patch.setattr(Registry, "link_lost", lambda self, link: ([], []))


@bug("P-RT-2", stories=("registrations",))
def nobody_expires(patch: Patch) -> None:
    patch.setattr(Registry, "expire", lambda self, now: ([], []))


@bug("P-RT-3", stories=("registrations",))
def older_state_replaces(patch: Patch) -> None:
    patch.setattr(Registry, "_fenced", lambda self, member, version: False)


@bug("P-RT-3", stories=("registrations",))
def slaves_are_writable(patch: Patch) -> None:
    def publish_queues(topic: str, route: TopicRouteData) -> tuple[MessageQueue, ...]:
        return tuple(MessageQueue(topic, data.broker_name, 0) for data in route.queue_datas)

    patch.setattr(selection, "publish_queues", publish_queues)


@bug("P-Q-1", stories=("a_master_dies_and_returns",))
def stays_with_the_failed(patch: Patch) -> None:
    """A retry goes to the broker that has just failed."""

    def choose(original: Any, self: RoundRobin, queues: Any, last: Any = None, preferences: Any = ()) -> Any:
        failed = [queue for queue in queues if preferences and not preferences[0](queue.broker_name)]
        return original(self, failed or queues)

    wrap(patch, RoundRobin, "choose", choose)


@bug("P-Q-3", stories=("a_master_dies_and_returns",))
def sends_once(patch: Patch) -> None:
    wrap(patch, Sender, "__init__", lambda original, self, *args, **kwargs: original(self, *args, **{**kwargs, "retries": 0}))


@bug("P-Q-1", stories=("a_master_dies_and_returns",))
def queue_beyond_writable(patch: Patch) -> None:
    def choose(original: Any, self: RoundRobin, queues: Any, *args: Any) -> Any:
        found = original(self, queues, *args)
        return None if found is None else attrs.evolve(found, queue_id=found.queue_id + 1)

    wrap(patch, RoundRobin, "choose", choose)


@bug("P-Q-2", stories=("a_master_dies_and_returns",))
def bad_ones_first(patch: Patch) -> None:
    patch.setattr(LatencyFaults, "available", lambda self, name, now_ms: True)


@bug("P-Q-3", stories=("a_master_dies_and_returns",))
def gives_up_without_trying(patch: Patch) -> None:
    async def choose(original: Any, self: Sender, message: Any, *args: Any) -> Any:
        found = await original(self, message, *args)
        route = self.instance.known_route(message.topic)
        lost_at = self.instance.health.down._lost_at
        if route is not None and all(trio.current_time() - lost_at.get(address, -60) < 10 for address in route.addresses()):
            raise ConnectionLost("every broker was bad a moment ago", definite=True)
        return found

    wrap(patch, Sender, "choose_queue", choose)


@bug("P-DUP-1", stories=("a_master_dies_and_returns",))
def retries_after_success(patch: Patch) -> None:
    """The producer treats every second successful answer as a failure, and sends the message again."""
    verdicts = itertools.cycle((Verdict.STORED, Verdict.TRY_ANOTHER))
    patch.setattr(failover, "judge_send", lambda code: next(verdicts))


@bug("P-ACK-3", stories=("unwaited",))
def unwaited_waits(patch: Patch) -> None:
    wrap(
        patch, send_handler, "SendAnswer", lambda original, request, answer, end, waits, *args: original(request, answer, end, True, *args)
    )


# --- the broker around the cores


@bug("P-HA-3", "P-ACK-8", "P-LOSS-1", stories=("dual_write", "disk_dies_in_flight"))
def report_before_write(patch: Patch) -> None:
    """A slave reports received bytes before it writes them."""
    reporters: list[Reporter] = []

    def append(original: Any, self: Follower, offset: int, records: Any) -> int:
        reporters[-1].send(encode_report(offset + len(records)))
        return int(original(self, offset, records))

    wrap(patch, Reporter, "__init__", lambda original, self, *args: (original(self, *args), reporters.append(self))[0])
    wrap(patch, Follower, "append", append)


@bug("P-HA-3", "P-ACK-8", stories=("dual_write",))
def report_before_sync(patch: Patch) -> None:
    """Under SYNC_FLUSH a slave reports bytes that are only in the page cache (ref:ha#H4)."""
    pin(patch, SlaveSession, "sync_flush", False)


@bug("P-ACK-4", stories=("slow_and_stopped_slaves",))
def slave_timeout_forgotten(patch: Patch) -> None:
    wrap(patch, AckBoard, "add", lambda original, self, end, deadline, item: original(self, end, 1e12, item))


@bug("P-ACK-4", stories=("dual_write",))
def late_record_dropped(patch: Patch) -> None:
    """A message that is answered with SLAVE_NOT_AVAILABLE is not stored."""

    def finish(original: Any, self: MainPort, conn: Any, deferred: Any) -> Any:
        if self.broker.round.replication.policy.quorum().size > 1 and not self.broker.round.replication.replicas.connected:
            self.broker.store.rollback()
        return original(self, conn, deferred)

    wrap(patch, MainPort, "finish", finish)


@bug("P-ACK-5", stories=("not_enough_in_sync",))
def refused_is_stored(patch: Patch) -> None:
    """The master checks the replica count after the append."""
    refused: list[bool] = []
    frames: dict[str, bytes] = {}

    def check(original: Any, self: Replication) -> None:
        try:
            original(self)
        except RemoteProtocolError:
            refused.append(True)

    def sent(original: Any, request: Any, answer: Any, *args: Any) -> Any:
        if refused:
            refused.clear()
            answer = frames[args[5]] = encode_response(request, 1, remark="IN_SYNC_REPLICAS_NOT_ENOUGH: too late")
        return original(request, answer, *args)

    patch.setattr(kernel, "compiled", False)  # the bug is in the Python path
    wrap(patch, Replication, "check", check)
    wrap(patch, send_handler, "SendAnswer", sent)
    wrap(patch, SendAnswer, "late", lambda original, self, code: frames.get(self.unique) or original(self, code))


@bug("P-LOSS-1", stories=("power_goes",))
def ack_before_the_flush(patch: Patch) -> None:
    patch.setattr(PendingAcks, "add", lambda self, batch: [one.answer for one in batch.answers if one.answer is not None])


def pin(patch: Patch, owner: type, name: str, value: object) -> None:
    """Give an attribute of all instances a fixed value."""
    patch.setattr(owner, name, property(lambda self: value, lambda self, ignored: None), raising=False)


@bug("P-HA-5", stories=("dual_write",))
def push_stops(patch: Patch) -> None:
    def next_slice(original: Any, self: MasterEnd, max_phy: int, segment: int) -> Any:
        return None if self.next_offset > 5000 else original(self, max_phy, segment)

    wrap(patch, MasterEnd, "next_slice", next_slice)


@bug("P-HA-5", "P-ACK-12", stories=("slow_and_stopped_slaves", "a_pair_recovers"))
def no_reconnect(patch: Patch) -> None:
    async def follow(original: Any, self: Slave, master: Any) -> None:
        try:
            await original(self, master)
        except Exception:
            await trio.sleep_forever()

    wrap(patch, Slave, "_follow", follow)


@bug("P-HA-6", stories=("strangers",))
def silence_is_borne(patch: Patch) -> None:
    pin(patch, MasterSession, "silence_s", 1e6)


@bug("P-HA-6", stories=("strangers",))
def no_heartbeat(patch: Patch) -> None:
    pin(patch, MasterSession, "heartbeat_s", 1e6)


@bug("P-INT-1", stories=("bare_slave",))
def token_is_demanded(patch: Patch) -> None:
    def begin(original: Any, self: MasterSession) -> None:
        if self.identity is None:
            raise PeerRefused("it did not say who it is")
        original(self)

    wrap(patch, MasterSession, "begin", begin)


@bug("P-HA-9", stories=("switched_by_hand",))
def tail_is_dropped(patch: Patch) -> None:
    async def copy_nothing(*args: Any) -> None: ...

    patch.setattr(truncate, "_copy", copy_nothing)


@bug("P-HA-9", stories=("switched_by_hand",))
def cut_is_not_durable(patch: Patch) -> None:
    """Truncated records stay intact on the disk (apache/rocketmq #10666)."""

    def cut(original: Any, self: CommitLog, *args: Any) -> None:
        original(self, *args)
        self.segments[-1].dirty = False

    wrap(patch, CommitLog, "truncate", cut)
    patch.setattr(LogEnd, "drop_after", lambda self, end: None)
