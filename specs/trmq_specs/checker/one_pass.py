"""The entry point of the history checker. It feeds each event of a history to the part of the checker that needs it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from trmq_specs.history import (
    AckSent,
    AnswerReceived,
    BrokerStarted,
    ConsumerJoined,
    ConsumerLeft,
    DelayRequested,
    FinalRead,
    GroupRebalanced,
    History,
    LogCorrupted,
    LogSent,
    LogSnapshot,
    MessageDelivered,
    MessageHandled,
    NodePaused,
    NodeResumed,
    NodeStopped,
    OffsetAnswered,
    OffsetCommitted,
    QueueRead,
    QueuesAssigned,
    SendAnswered,
    SendAttempted,
    SendFinished,
    SendReceived,
    SlaveConnected,
    SlaveDisconnected,
    TopicDrained,
)

from .cluster import Cluster
from .deliveries import Deliveries
from .final import FinalCheck
from .promises import Promises
from .reads import Reads
from .report import Report
from .sends import Sends


def check(history: History) -> Report:
    """Checks a history against all rules in one pass."""
    report = Report(events=len(history.events))
    cluster = Cluster()
    promises = Promises(cluster)
    sends = Sends(report, cluster, promises)
    reads = Reads(report, cluster, promises, sends)
    deliveries = Deliveries(report, cluster, sends, reads)
    handlers = _handlers(cluster, sends, reads, deliveries)
    for event in history.events:
        handler = handlers.get(event.__class__)
        if handler is not None:
            handler(event)
    return FinalCheck(report, cluster, promises, sends, reads, deliveries).run()


def _handlers(cluster: Cluster, sends: Sends, reads: Reads, deliveries: Deliveries) -> dict[type, Callable[[Any], None]]:
    """The method that takes each kind of event. The checker ignores all other kinds."""
    return {
        SendAttempted: sends.attempted,
        SendReceived: sends.received,
        SendAnswered: sends.answered,
        AnswerReceived: sends.answer_received,
        SendFinished: sends.finished,
        MessageDelivered: deliveries.delivered,
        OffsetCommitted: deliveries.committed,
        GroupRebalanced: deliveries.rebalanced,
        ConsumerJoined: deliveries.rebalanced,
        ConsumerLeft: deliveries.rebalanced,
        QueuesAssigned: deliveries.rebalanced,
        OffsetAnswered: deliveries.offset_answered,
        MessageHandled: deliveries.handled,
        TopicDrained: sends.drained,
        QueueRead: reads.queue_read,
        FinalRead: reads.final_read,
        LogSnapshot: reads.log_snapshot,
        BrokerStarted: cluster.broker_started,
        NodeStopped: cluster.node_stopped,
        NodePaused: cluster.record_fault,
        NodeResumed: cluster.record_fault,
        LogCorrupted: cluster.record_fault,
        SlaveConnected: cluster.slave_connected,
        AckSent: cluster.ack_sent,
        LogSent: cluster.log_sent,
        SlaveDisconnected: cluster.slave_disconnected,
        DelayRequested: sends.delay_requested,
    }
