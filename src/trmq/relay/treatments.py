"""The table that says what becomes of a request whose broker was lost before it answered, and the answers that the proxy gives itself.

Source: ref:refusals#4; `NettyRemotingClient#invokeImpl`.
"""

from __future__ import annotations

from enum import Enum, auto

from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.pop import PopMessageResponse
from trmq.wire.headers.pull import PULL_SUSPEND, PullMessage, PullMessageResponse

VERSION_GO_AWAY = 476
"""From this version on (after V5_3_1), Java answers GO_AWAY with a new connection, and sends the request there."""


class Treatment(Enum):
    """What the proxy does with a request whose broker was lost before it answered."""

    STORE_ONCE = auto()
    """It is repeated with the mark of `wire.repeat`."""
    REPEAT = auto()
    """It changes nothing, or a second one does no more than a client's own reaction to an error."""
    POLL = auto()
    """It gets an empty answer, and the client asks again. A repeated one would commit an old offset, and outlast the client's timeout."""
    FAIL = auto()
    """It gets an error, because a second one may differ in effect, or because it was meant for one certain broker."""
    BIND = auto()
    """It leaves a state in the broker that the proxy cannot restore. So its link ends together with that broker's connection."""


_NAMES = {
    Treatment.STORE_ONCE: "SEND_MESSAGE SEND_MESSAGE_V2 SEND_BATCH_MESSAGE SEND_REPLY_MESSAGE SEND_REPLY_MESSAGE_V2",
    Treatment.REPEAT: """
        HEART_BEAT UNREGISTER_CLIENT CHECK_CLIENT_CONFIG GET_CONSUMER_LIST_BY_GROUP QUERY_ASSIGNMENT LOCK_BATCH_MQ UNLOCK_BATCH_MQ
        END_TRANSACTION RECALL_MESSAGE CONSUMER_SEND_MSG_BACK ACK_MESSAGE BATCH_ACK_MESSAGE PEEK_MESSAGE POLLING_INFO
        QUERY_CONSUMER_OFFSET UPDATE_CONSUMER_OFFSET GET_MAX_OFFSET GET_MIN_OFFSET SEARCH_OFFSET_BY_TIMESTAMP GET_EARLIEST_MSG_STORETIME
        QUERY_MESSAGE VIEW_MESSAGE_BY_ID GET_TOPIC_CONFIG GET_SUBSCRIPTIONGROUP_CONFIG GET_TOPIC_STATS_INFO GET_CONSUME_STATS
    """,
    Treatment.POLL: "PULL_MESSAGE LITE_PULL_MESSAGE POP_MESSAGE POP_LITE_MESSAGE NOTIFICATION",
    Treatment.BIND: "TRMQ_NONCE TRMQ_JOIN TRMQ_KEEP_LEASES LITE_SUBSCRIPTION_CTL",
}
TREATMENTS = {int(RequestCode[name]): treatment for treatment, names in _NAMES.items() for name in names.split()}
"""Any other code has `FAIL`: the operators' requests, CHANGE_MESSAGE_INVISIBLETIME, and those that trmq does not know."""
SENDS = frozenset(code for code, treatment in TREATMENTS.items() if treatment is Treatment.STORE_ONCE)
PLAIN_SENDS = SENDS - {RequestCode.SEND_REPLY_MESSAGE, RequestCode.SEND_REPLY_MESSAGE_V2}
"""The answer to a reply may name no record."""
POLLS = frozenset(code for code, treatment in TREATMENTS.items() if treatment is Treatment.POLL)
POPS = frozenset({int(RequestCode.POP_MESSAGE), int(RequestCode.POP_LITE_MESSAGE)})
CONFIRMED = SENDS | {int(RequestCode.END_TRANSACTION)}
"""If such a request is one-way, the proxy asks the broker for an answer. Else it would not know whether to repeat it."""
WRITES = CONFIRMED | {int(RequestCode.UPDATE_CONSUMER_OFFSET), int(RequestCode.UNLOCK_BATCH_MQ)}
"""A client may send these just before it closes its connection."""


def treatment_of(code: int) -> Treatment:
    return TREATMENTS.get(code, Treatment.FAIL)


def empty_answer(poll: Command) -> bytes | None:
    """Encode the answer "no messages" to a pull, a pop or a notification. Raises `RemoteProtocolError`.

    Returns None for a pull that does not wait: its caller may rely on the queue's ends, which the proxy does not know.
    """
    if poll.code == RequestCode.NOTIFICATION:
        return encode_response(poll, ResponseCode.SUCCESS, {"hasMsg": "false"})
    if poll.code in POPS:
        return encode_response(poll, ResponseCode.POLLING_TIMEOUT, PopMessageResponse())
    pull = poll.header(PullMessage)
    if not pull.sys_flag & PULL_SUSPEND:
        return None
    return encode_response(poll, ResponseCode.PULL_RETRY_IMMEDIATELY, PullMessageResponse(0, pull.queue_offset, 0, pull.queue_offset))


def may_be_one_way(request: Command) -> bool:
    """Whether the client may expect no answer. Go's client sends one-way requests without the flag, and just does not wait."""
    return request.is_oneway or (request.language == "GO" and request.code in CONFIRMED)


def can_go_away(request: Command) -> bool:
    """Whether the client understands the answer GO_AWAY."""
    return request.language == "JAVA" and request.version >= VERSION_GO_AWAY


def error_answer(request: Command, cause: str, *, was_passed_on: bool, link_ends: bool) -> bytes:
    """Encode an error answer, in the form in which the client's own retries work best. The result is empty if no answer is best.

    `was_passed_on` says that the request was sent to a broker, and `link_ends` that the proxy will close the client's connection.
    """
    # Go takes an error for an empty list of members, and drops its queues.
    is_misread = request.language == "GO" and request.code == RequestCode.GET_CONSUMER_LIST_BY_GROUP
    if request.is_oneway or is_misread:
        return b""
    # After GO_AWAY, the client sends the request again by itself. So a request that may have had an effect must not get it.
    may_have_effect = was_passed_on and request.code not in POLLS
    goes_away = link_ends and can_go_away(request) and not may_have_effect
    outcome = "a broker may have carried the request out" if was_passed_on else "no broker has got the request"
    return encode_response(request, ResponseCode.GO_AWAY if goes_away else ResponseCode.SYSTEM_ERROR, remark=f"{cause}; {outcome}")
