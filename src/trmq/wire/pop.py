"""The texts of pop consumption: the handle of a popped message, the lists in a pop's answer, and the body of a batch of acks.

A list in an answer has one entry `flag queueId value` per queue, with `;` between them. The flag says whether the queue belongs to the
topic itself or to one of Apache's pop retry topics.

Source: ref:features#3.1, #3.2; `ExtraInfoUtil`, `KeyBuilder`, `BatchAck`.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import UNSET, UnsetType, field

from trmq.errors import RemoteProtocolError
from trmq.message import RETRY_PREFIX
from trmq.wire.bodies.base import Body
from trmq.wire.headers.base import Int32, Int64

MESSAGES_MAX = 32
"""The most messages of one pop."""
ATTEMPT_CHARS_MAX = 128
"""The longest `attemptId` of a pop."""
SPREAD_MAX = 4_096
"""How far apart the messages of one answer may begin in a queue. A batch of acks has a bit for each offset in between."""
ORDERLY = 999
"""The `revive_qid` of an orderly pop."""
OF_A_SLAVE = 1_000
"""A slave's handles have this plus its broker id as `revive_qid`. So no other broker takes them for its own, whatever the clocks say."""
LIMITS_ATTEMPTS = "trmqLimitsAttempts"
"""trmq's own field of the answer with a group's settings: this broker makes the dead letters of pops itself."""
ORDERS_FIFO = "trmqOrdersFifo"
"""Another such field: the group gets FIFO topics in order, whatever its consumeMessageOrderly says."""
FIFO_UNORDERED = "trmq.fifo.unordered"
"""A group's attribute. With "true", an operator has chosen that it gets FIFO topics in any order."""
ORDER_IS_CHOSEN = "trmqOrderIsChosen"
"""trmq's own field of a change of a group: the caller has named consumeMessageOrderly. Its default, false, is in each such request."""
PLAIN = "0"
"""The flag of a queue of the topic itself."""
RETRY_V1 = "1"
"""The flag of a queue of the pop retry topic `%RETRY%GROUP_TOPIC`."""
RETRY_V2 = "2"
"""The flag of a queue of the pop retry topic `%RETRY%GROUP+TOPIC`."""
_JOINTS = {RETRY_V1: "_", RETRY_V2: "+"}


def flag_of(topic: str) -> str:
    """The flag for a queue of `topic`: `PLAIN`, `RETRY_V1` or `RETRY_V2`."""
    if not topic.startswith(RETRY_PREFIX):
        return PLAIN
    return RETRY_V2 if "+" in topic else RETRY_V1


def real_topic(topic: str, group: str, flag: str) -> str:
    """The topic that stores a message which the group has popped from `topic`."""
    return f"{RETRY_PREFIX}{group}{_JOINTS[flag]}{topic}" if flag in _JOINTS else topic


def asked_topic(topic: str, group: str) -> str:
    """The topic that the group has popped, for a message that is stored in `topic`. The inverse of `real_topic`."""
    flag = flag_of(topic)
    return topic if flag == PLAIN else topic.removeprefix(real_topic("", group, flag))


class Handle(NamedTuple):
    """Names one delivery of a message. Clients keep it in the property POP_CK."""

    start_offset: int
    pop_ms: int
    invisible_ms: int
    revive_qid: int
    flag: str
    broker_name: str
    queue_id: int
    offset: int

    def __str__(self) -> str:
        return " ".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> Handle:
        """Parse the text of a handle. Raises `RemoteProtocolError`.

        Old clients leave out the last parts, which their requests have in other fields. These become -1. Apache's proxy sends its whole
        receipt, whose further parts are ignored.
        """
        try:
            parts = text.split(" ", 8)[:8]
            if 6 <= len(parts) < 8:
                parts += ["-1"] * (8 - len(parts))
            start, pop_ms, invisible_ms, revive_qid, flag, broker_name, queue_id, offset = parts
            return cls(int(start), int(pop_ms), int(invisible_ms), int(revive_qid), flag, broker_name, int(queue_id), int(offset))
        except ValueError:
            raise RemoteProtocolError(f"extraInfo {text[:80]!r} is not a receipt handle: send the POP_CK of the popped message") from None


def bit_field(bits: int) -> bytes:
    """Encode `bits` for `BatchAck.bits`, with the lowest byte first."""
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


class BatchAck(Body):
    """Acks of one pop in one queue. Bit `i` of `bits`, counted from the low bit of the first byte, stands for `start_offset + i`."""

    group: str = field(name="c")
    topic: str = field(name="t")
    bits: bytes = field(name="b")
    flag: str = field(name="r", default=PLAIN)
    start_offset: Int64 = field(name="so", default=0)
    queue_id: Int32 = field(name="q", default=0)
    revive_qid: Int32 = field(name="rq", default=0)
    pop_ms: Int64 = field(name="pt", default=0)
    invisible_ms: Int64 = field(name="it", default=0)
    trmq_strict: bool | UnsetType = UNSET
    """As in `AckMessage`. An ack that needs its rules for an orderly queue counts as stale."""

    @classmethod
    def of(cls, group: str, topic: str, pop: Handle, bits: int) -> BatchAck:
        return cls(group, topic, bit_field(bits), pop.flag, pop.start_offset, pop.queue_id, pop.revive_qid, pop.pop_ms, pop.invisible_ms)


class BatchAckBody(Body):
    """Body of BATCH_ACK_MESSAGE (200151)."""

    broker_name: str | None = None
    acks: list[BatchAck] = field(default_factory=list)
