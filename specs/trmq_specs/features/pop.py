"""# Pop consumption

With pop consumption, the broker gives a message to one consumer of a consumer group, and hides the message from that group for a period
called the *invisible time*. If the consumer does not acknowledge (*ack*) the message in that time, the broker delivers it again. After the
consumer group's last allowed attempt, the message becomes a dead letter. An orderly consumer group receives no message from a queue before
it has acknowledged the earlier messages of that queue, except those that it receives in the same pop request.

While a broker group in master-slave mode (without elections) has no master, a slave serves the pop requests of the consumer groups that are
not orderly, unless the slave has `slaveReadEnable=false`.

The master of a broker group without elections confirms the acks of popped messages even while its disk is full, so that its consumers can
continue. The master writes these acks to the disk when there is free space again. If it stops before that, the acks may be lost, and their
messages delivered again (P-POP-3).

The clauses of this page are based on the classes `PopMessageProcessor` and `AckMessageProcessor` in Apache RocketMQ's source code, and on
the description of Apache RocketMQ in ref:features#3.

**Not promised**:

- If the master fails and its record of a pop is lost, the popped message may become visible again early, and its delivery attempts may not
  be counted.
- The ack of a popped message may be lost if the broker has not confirmed it, or if a master without elections could not write it because
  its disk was full.
- If a consumer sends the ack of a popped message to a slave, and the slave itself answers with success, the ack is not final: the message
  may be delivered again. A slave also may not know of all acks and all delivery attempts.
- An ack is not final if a gRPC simple consumer of an orderly consumer group sends it before the ack of an earlier message of the same
  queue. As in Apache RocketMQ, the ack of the later message takes effect only together with the ack of the earlier message. If the broker
  delivers the earlier message again, it also delivers the messages after it again.
- After a crash or a failover, a popped message may become a dead letter more than once. The master avoids a second dead letter only if it
  finds the first dead letter in the key index, of which it searches only a limited part.
- A consumer group that is not orderly may receive messages in any order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import Event, History, NodeRestarted
from trmq_specs.history.event import FeatureEvent, event
from trmq_specs.history.faults import DOWN, Faults

POP = "ref:features#3.2"
LATE_S = 0.5
"""The time between a pop at the broker and its delivery to the application, while there is no fault."""
BY_SLAVE_S = 10.0
"""The time limit of P-POP-6."""
NO_ROOM = "disk-full", "descriptors"
"""The faults that keep a broker from writing. Without a free descriptor, it cannot make the next file of its log."""
RESTATED_S = 30.0
"""In this time a master notices that its disk has room again, and records all leases and acks anew."""


@event
class JobSent(FeatureEvent):
    """A send was answered SEND_OK. The ids rise in the order of the sends."""

    at: float
    id: int
    queue_id: int


@event
class JobReceived(FeatureEvent):
    """A consumer has got a message from a pop.

    `times` counts the message's earlier deliveries. `calm` numbers the periods without faults, and is 0 outside them. `known` is the
    number of earlier deliveries that this broker must know, as far as the consumer can tell.
    """

    at: float
    group: str
    id: int
    queue_id: int
    times: int
    calm: int
    by_slave: bool = False
    known: int = 0


@event
class JobKept(FeatureEvent):
    """The consumer has the message, and asks for nothing but an invisible time of `seconds` from `at`."""

    at: float
    group: str
    id: int
    seconds: float


@event
class JobDone(FeatureEvent):
    """The consumer has done the work, and sends the ack."""

    at: float
    group: str
    id: int


@event
class JobAcked(FeatureEvent):
    """A master has confirmed the ack, `took_s` after it was sent.

    `manual_masters` has the masters of its broker group during that time. It is empty if the group elects its master.
    """

    at: float
    group: str
    id: int
    took_s: float = 0.0
    manual_masters: tuple[str, ...] = ()


@event
class JobsAwaited(FeatureEvent):
    """The group's only waiting pop has waited from `since` until `at`, all within the period without faults that has the number `calm`.

    The events of its messages follow this one. With `is_empty` it has got none. A pop that may not wait counts too.
    """

    at: float
    since: float
    group: str
    orderly: bool
    retries_max: int
    calm: int
    is_empty: bool = False


@event
class JobsEnded(FeatureEvent):
    """The faults are healed, and the group has had time for all its attempts. `dead` has the ids of its dead letters."""

    at: float
    group: str
    orderly: bool
    retries_max: int
    dead: frozenset[int]


@event
class DeadLettersRead(FeatureEvent):
    """`ids` has an entry for each dead letter of the group. They are few and have keys, and each master had a key index."""

    at: float
    group: str
    ids: tuple[int, ...]


@event
class MasterWasAway(FeatureEvent):
    """The master of a manual group was killed at `since`, and is about to start again. Its slave had copied everything, and was up.

    The consumer group `group` is not orderly. Its first member started after the kill, and has worked on each message that it got.

    With `may_lack_older`, the group starts at the slave's first message, and retention has removed earlier ones.
    """

    at: float
    since: float
    group: str
    may_lack_older: bool = False


class Jobs:
    """Model: which messages each consumer group may still receive, and from what time on."""

    def __init__(self) -> None:
        self.sent: list[JobSent] = []
        self.done: set[tuple[str, int]] = set()  # (consumer group, id), which is also the key of the next three
        self.acked: dict[tuple[str, int], list[JobAcked]] = {}
        self.visible: dict[tuple[str, int], float] = {}  # when the invisible time of the last delivery ends, if that is known
        self.last: dict[tuple[str, int], JobReceived] = {}  # the last delivery

    def step(self, event: Event) -> None:
        match event:
            case JobSent():
                self.sent.append(event)
            case JobReceived(group=group, id=id):
                self.last[group, id] = event
                self.visible.pop((group, id), None)
            case JobKept(group=group, id=id):
                self.visible[group, id] = event.at + event.seconds
            case JobDone(group=group, id=id):
                self.done.add((group, id))
            case JobAcked(group=group, id=id):
                self.acked.setdefault((group, id), []).append(event)


def steps(history: History) -> Iterator[tuple[Event, Jobs]]:
    """Each event, with the model before it."""
    jobs = Jobs()
    for one in history.events:
        yield one, jobs
        jobs.step(one)


@clause(
    "P-POP-1",
    "Each consumer group that consumes by pop processes each message whose send was answered with SEND_OK, or the message becomes a dead "
    "letter of that group. This happens within 90 s after the faults have ended. Exception: a consumer group need not get a message that "
    "retention has deleted. Exception: a consumer group need not get a message of which faults have destroyed every copy that SEND_OK "
    "promised (P-LOSS-1).",
    source=POP,
    kind="eventually",
    mutants=("the_offset_passes_popped_messages",),
    modes=FEATURE_MODES,
    visible="client",
)
def no_popped_message_is_lost(history: History) -> Witnesses:
    for end, jobs in steps(history):
        if isinstance(end, JobsEnded):
            yield from (((end.group, sent), (end.group, sent.id) in jobs.done or sent.id in end.dead) for sent in jobs.sent)


@clause(
    "P-POP-2",
    "The broker does not deliver a popped message again more than half a second before its invisible time ends, unless there was a fault "
    "since the delivery. The invisible time is the period for which the broker hides a popped message from its consumer group. If the "
    "consumer has changed the invisible time, the latest change counts. A change or a restart of the master counts as a fault here only if "
    "it loses records, or if it happens within 0.1 s of the pop. Exception: if an orderly consumer repeats a pop request with the same "
    "attempt id (attemptId), it gets the same messages again at once.",
    source=POP,
    mutants=("a_change_keeps_the_old_deadline",),
    modes=FEATURE_MODES,
    visible="client",
)
def invisible_for_its_time(history: History) -> Witnesses:
    for one, jobs in steps(history):
        # Both deliveries must lie in the same period without faults.
        if isinstance(one, JobReceived) and (key := (one.group, one.id)) in jobs.visible and one.calm == jobs.last[key].calm > 0:
            yield one, one.at >= jobs.visible[key] - LATE_S


def may_be_unrecorded(ack: JobAcked, history: History, now: float) -> bool:
    """Whether the ack's master has stopped by now, before it had time to record what its full disk refused."""
    faults = Faults.of(history)
    for master in ack.manual_masters:
        spans = list(faults.during({master}, 0.0, now))
        filled = [span.began for span in spans if span.why in NO_ROOM and span.began <= ack.at]
        stopped = [span.began for span in spans if span.why in DOWN and span.began >= ack.at - ack.took_s]
        # A broker that stops by itself, after an error of its disk, shows only by its next start.
        stopped += [start.at for start in history.all(NodeRestarted) if start.node == master and ack.at <= start.at <= now]
        if filled and stopped and faults.longest_calm_s(faults.group_of(master), filled[-1], min(stopped)) < RESTATED_S:
            return True
    return False


@clause(
    "P-POP-3",
    "After a master has confirmed the ack of a popped message, no master delivers that message to the same consumer group again, not even "
    "a restarted or a new master. A delivery that was already on its way may still arrive within half a second. Exception: a message may "
    "be delivered again after its confirmed ack if all of these are true: the master of a broker group without elections ran out of disk "
    "space or file descriptors before the ack, that master stopped after the ack, and the broker group did not run for 30 s without a "
    "fault between that shortage of space or descriptors and the stop. Exception: if a gRPC simple consumer of an orderly consumer group "
    "acks a message before an earlier message of the same queue, that ack takes effect only together with the ack of the earlier message. "
    "Exception: an ack may be lost if faults destroy every copy of its record in the commit log, as for a message (P-LOSS-1).",
    source=POP,
    mutants=("a_master_ignores_the_pop_journal",),
    upstream="confirms an ack whose receipt handle is out of date, and delivers the message again",
    modes=FEATURE_MODES,
    visible="client",
)
def a_confirmed_ack_is_final(history: History) -> Witnesses:
    for one, jobs in steps(history):
        # Each ack counts as a witness. Otherwise a run in which no acknowledged message comes again would have none.
        if isinstance(one, JobAcked):
            yield one, True
        elif isinstance(one, JobReceived) and not one.by_slave and (one.group, one.id) in jobs.acked:
            yield one, all(one.at <= ack.at + LATE_S or may_be_unrecorded(ack, history, one.at) for ack in jobs.acked[one.group, one.id])


@clause(
    "P-POP-4",
    "A consumer group that is not orderly receives a popped message again at most as often as the group's setting retryMaxTimes allows, "
    "counting the earlier deliveries that the master knows of. In every consumer group, orderly or not, the retry count of a delivered "
    "message includes these known earlier deliveries. A message that becomes a dead letter is stored as a dead letter only once. If the "
    "master dies just after it has stored the dead letter, the next master looks for that dead letter in the key index, and stores no "
    "second one if it finds the first. That search reads only a limited part of the index, so it can miss the dead letter. Exception: a "
    "delivery does not count for retryMaxTimes or for the retry count if the consumer gives the message back as not attempted (a change "
    "of the invisible time with the flag `suspend`).",
    source=POP,
    mutants=("attempts_have_no_limit",),
    upstream="does not limit the number of deliveries",
    modes=FEATURE_MODES,
    visible="client",
)
def attempts_are_limited(history: History) -> Witnesses:
    limits = {end.group: end.retries_max for end in history.all(JobsEnded) if not end.orderly}
    for one in history.all(JobReceived):
        if one.group in limits and one.times:
            yield one, one.times <= limits[one.group]
        if one.known:
            yield one, one.times >= one.known
    for read in history.all(DeadLettersRead):
        yield from (((read, id), copies == 1) for id, copies in Counter(read.ids).items())


@clause(
    "P-POP-5",
    "An orderly consumer group that consumes by pop receives a message only after it has processed all earlier messages of the same "
    "queue. Earlier messages that have become dead letters of that group do not count. The tests verify this order only for earlier "
    "messages whose send was answered with SEND_OK, because they cannot know whether other messages were stored. The tests read the dead "
    "letters at the end of their run, so they do not verify when a message became a dead letter. Exception: an orderly consumer that "
    "asks for several messages in one pop request may receive several consecutive messages of a queue together, in their order.",
    source="ref:features#3.4",
    mutants=("an_orderly_queue_is_never_locked",),
    modes=FEATURE_MODES,
    visible="client",
)
def orderly_pops_keep_the_order(history: History) -> Witnesses:
    dead = {end.group: end.dead for end in history.all(JobsEnded) if end.orderly}
    for one, jobs in steps(history):
        if isinstance(one, JobReceived) and one.group in dead:
            earlier = (sent.id for sent in jobs.sent if sent.queue_id == one.queue_id and sent.id < one.id)
            yield one, all((one.group, id) in jobs.done or id in dead[one.group] for id in earlier)


@clause(
    "P-POP-6",
    "If the master of a broker group in master-slave mode (without elections) is killed, its slave serves pop requests while that master "
    "is down. A consumer group that is not orderly receives its messages from the slave within 10 s. The tests verify this promise for a "
    "consumer group that starts after the kill, and for the messages that the slave had copied before the kill. Exception: the slave "
    "need not serve a consumer group's pops if the group would start at the oldest message that the slave has (as a new group that reads "
    "from the beginning does), and the slave's retention has deleted older messages that the master may still have. Exception: a slave "
    "with slaveReadEnable=false serves no pop requests.",
    source=POP,
    kind="eventually",
    mutants=("a_slave_serves_no_pops",),
    upstream="a slave serves pops only with enableSlaveActingMaster",
    modes=("sync-pair",),
    visible="client",
)
def a_slave_serves_pops(history: History) -> Witnesses:
    first: dict[tuple[str, int], JobReceived] = {}  # (consumer group, id) → the first delivery
    for one, jobs in steps(history):
        if isinstance(one, JobReceived):
            first.setdefault((one.group, one.id), one)
        elif isinstance(one, MasterWasAway) and one.at >= one.since + BY_SLAVE_S and not one.may_lack_older:
            for sent in jobs.sent:
                if sent.at < one.since:
                    key = one.group, sent.id
                    # A message that an operator or retention has removed counts as done, and has no delivery.
                    is_late = key in first and first[key].at > one.since + BY_SLAVE_S
                    yield (one.group, sent), key in jobs.done and not is_late


def visible_since(jobs: Jobs, wait: JobsAwaited, sent: JobSent) -> float | None:
    """Since when the waiting group can certainly get this message. None if that is unknown, or if it cannot."""
    key = wait.group, sent.id
    if key in jobs.done:
        return None
    since = sent.at
    if (last := jobs.last.get(key)) is not None:
        # A fault came since the last delivery, or the message has no attempt left, or its invisible time is unknown.
        if last.calm != wait.calm or last.times >= wait.retries_max or key not in jobs.visible:
            return None
        since = jobs.visible[key]
    # An orderly group can get the message only after the acks of all earlier messages of its queue.
    for earlier in jobs.sent if wait.orderly else ():
        if earlier.queue_id == sent.queue_id and earlier.id < sent.id:
            before = wait.group, earlier.id
            if before not in jobs.acked or jobs.last[before].calm != wait.calm:
                return None
            since = max(since, jobs.acked[before][0].at)
    return since


@clause(
    "P-POP-7",
    "If there is no fault, the broker answers a waiting pop request within half a second after a message has become visible. A message "
    "becomes visible when it is sent, when its invisible time (the period for which the broker hides a popped message) ends, or when an "
    "orderly consumer group acks the preceding message of the same queue. After that half second, no pop request that asks for this "
    "message gets an empty answer. Here, a change or a restart of the master counts as a fault only if it loses records, or if it "
    "happens within 0.1 s of a pop. In master-slave mode (without elections), the first 2 s after a broker starts to serve as the master "
    "also count as a fault, if that master has a slave. Exception: a pop request may wait for longer if an operator has limited the rate "
    "of its consumer group (`trmq group limit`) or paused the group (`trmq group pause`), or if the group or the broker has reached a "
    "limit for popped messages without an ack.",
    source=POP,
    mutants=("a_visible_message_wakes_no_pop",),
    upstream="not compared",
    modes=FEATURE_MODES,
    visible="client",
)
def a_waiting_pop_is_woken(history: History) -> Witnesses:
    for wait, jobs in steps(history):
        if isinstance(wait, JobsAwaited):
            for sent in jobs.sent:
                if (since := visible_since(jobs, wait, sent)) is not None:
                    due = since if wait.is_empty else max(wait.since, since)
                    yield (wait, sent), wait.at <= due + LATE_S
