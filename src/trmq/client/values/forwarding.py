"""Cleans the properties that a handler passes on from a received message to a new one.

Some of them tell a broker what to do: TRAN_MSG would make the new message a half message, which the first producer's checker rolls back.
Others describe the old message's way, and would be wrong for the new one.
"""

from __future__ import annotations

from collections.abc import Mapping

from trmq import message as names
from trmq.wire.reply import REPLY_TO_CLIENT
from trmq.wire.transaction import CHECK_IMMUNITY, CHECK_TIMES, RELEASED, TRANSACTION_ID

STAMPS = frozenset({names.CLUSTER, names.MSG_REGION})
"""Brokers add these to each message. Properties without them are the application's own work, and stay as they are."""
OF_A_RETRY = frozenset({names.RETRY_TOPIC, names.ORIGIN_MESSAGE_ID, names.RECONSUME_TIME, names.MAX_RECONSUME_TIMES})
OF_APACHES_BROKER = frozenset({"TRAN_PREPARED_QUEUE_OFFSET", "POP_CK_OFFSET", "__CRC32#"})
CONTROL = frozenset(
    {*STAMPS, names.DELAY, names.TRACE_ON, names.REAL_TOPIC, names.REAL_QID, names.MIN_OFFSET, names.MAX_OFFSET, "CONSUME_START_TIME"}
    | {names.TRAN_MSG, names.PRODUCER_GROUP, TRANSACTION_ID, CHECK_TIMES, CHECK_IMMUNITY, names.CHECKER, *RELEASED}
    | {names.POP_CK, "1ST_POP_TIME", names.INNER_NUM, names.INNER_BASE, names.LITE_QUEUE, names.LITE_OFFSET, names.LITE_SINCE}
    | {names.DEAD_LETTER_REASON, names.DEAD_LETTER_ID, names.DEAD_LETTER_AGAIN, names.DEAD_LETTER_ORIGINAL, names.MOVED_FROM}
    | OF_APACHES_BROKER
)
RESERVED = frozenset({names.KEYS, names.TAGS, names.WAIT, names.DELAY, names.UNIQ_KEY, names.SHARDING_KEY})
"""Properties that have an argument of their own; a user property may not shadow them."""
BORN_HOST = "__BORNHOST"
TRACE_CONTEXT = "TRACE_CONTEXT"
SYSTEM = frozenset(
    {*RESERVED, *CONTROL, *OF_A_RETRY, *names.TIMER_PROPERTIES, names.TIMER_DEL_UNIQKEY, names.LITE_TOPIC, names.PRIORITY}
    | {BORN_HOST, TRACE_CONTEXT, "BORN_TIMESTAMP", "DLQ_ORIGIN_TOPIC", "DLQ_ORIGIN_MESSAGE_ID", "ORIGIN_GROUP"}
) - {names.DEAD_LETTER_REASON}
"""All properties that are not the application's own. A gRPC client does not see these."""


def without_control(properties: Mapping[str, str], topic: str) -> Mapping[str, str]:
    """The properties for a new message of `topic`. A message for a retry or dead-letter topic keeps its origin.

    Of all properties of a received message, only the application's stay. An application that has removed the id has chosen among them, so
    a priority and a lite topic stay too.
    """
    stamped = not STAMPS.isdisjoint(properties)
    if names.UNIQ_KEY in properties and (stamped or names.WAIT in properties):  # a message of an inner batch has no stamps
        # a time in the past is stored as it is
        dropped = SYSTEM | CONTROL
        by_hand = names.TIMER_PROPERTIES - {names.TIMER_DELIVER_MS}
    elif stamped:
        dropped = CONTROL | OF_A_RETRY | names.TIMER_PROPERTIES
        by_hand = names.TIMER_PROPERTIES
    else:
        return properties
    if names.TIMER_OUT_MS not in properties:  # no broker has used the timer, so the application has added it by hand
        dropped -= by_hand
    if topic.startswith((names.RETRY_PREFIX, names.DLQ_PREFIX)):
        dropped -= OF_A_RETRY
    if REPLY_TO_CLIENT in properties:  # tells the broker that this request is a copy, whose reply is not for the sender's user
        dropped -= {names.CLUSTER}
    return {name: value for name, value in properties.items() if name not in dropped}
