"""The timeouts and intervals of the official clients, and the servers' waits that follow from them.

No request tells a server any of these times. They are the defaults of Java's client 5.5. Go's has the same, and trmq's own client follows
them. An operator who gives the producers a longer send timeout tells the servers by `clientSendTimeoutMs`.
"""

from __future__ import annotations

TIMEOUT_S = 3.0
"""The timeout of a send with all its tries (`sendMsgTimeout`), and of most other requests (`mqClientApiTimeout`)."""
LOCK_TIMEOUT_S = 1.0
"""The timeout of a request for queue locks (`RebalanceImpl.lock`). It cannot be configured."""
HEARTBEAT_S = 30.0
"""The time between two heartbeats to a broker (`heartbeatBrokerInterval`)."""
ROUTE_POLL_S = 30.0
"""The time between two requests for a topic's route (`pollNameServerInterval`)."""

SEND_TIMEOUT_MAX_S = ROUTE_POLL_S
"""The limit of `clientSendTimeoutMs`. After a poll, a producer knows of a new master or another group without any help."""
LATE_S = 5.0
"""A heartbeat or a poll may come this much after its time, because a silent server delays those that follow it."""
NEXT_HEARTBEAT_S = HEARTBEAT_S + LATE_S
"""Each living client sends a heartbeat within this time."""
NEXT_ROUTE_S = ROUTE_POLL_S + LATE_S
"""Each living client has a new route within this time."""
MEMBER_EXPIRY_S = 4 * HEARTBEAT_S
"""By default, a broker forgets a client after this time without a heartbeat."""

ANSWER_MARGIN_S = 0.2
"""The time that is allowed for a request and its answer on the network."""
RETRY_MARGIN_S = 0.5
"""The time that a producer needs for a try at another broker group."""
WORK_MARGIN_S = 1.0
"""The time for the rest of a request's handling, after a wait for another server."""
REPEAT_MARGIN_S = 1.0
"""The time that a repeated send may take to reach the broker's handler."""


def given_up_s(timeout_s: float = TIMEOUT_S) -> float:
    """The age from which a request counts as given up, because its answer would come too late."""
    return timeout_s - ANSWER_MARGIN_S


def master_wait_s(timeout_s: float = TIMEOUT_S) -> float:
    """How long a send may wait for its group's next master."""
    return timeout_s - RETRY_MARGIN_S


def repeat_within_s(timeout_s: float = TIMEOUT_S) -> float:
    """How far back a broker must look for the first copy of a send that a proxy repeats."""
    return timeout_s + REPEAT_MARGIN_S
