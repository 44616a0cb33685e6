"""The texts that a client gets and gives back. They hold all that a broker needs, so any proxy takes them, also after a restart."""

from __future__ import annotations

from typing import NamedTuple

from trmq.wire.pop import Handle

from .schema import Code
from .status import Refused

CHARS_MAX = 1000


class Receipt(NamedTuple):
    """One delivery of a message. Its text is Apache's, and then the lite topic."""

    handle: Handle
    phy_offset: int
    lite_topic: str | None = None

    def __str__(self) -> str:
        return f"{self.handle} {self.phy_offset} {self.lite_topic}" if self.lite_topic else f"{self.handle} {self.phy_offset}"

    @classmethod
    def parse(cls, text: str) -> Receipt:
        try:
            start, pop_ms, invisible_ms, revive_qid, flag, broker, queue_id, offset, *more = text[:CHARS_MAX].split(" ", 9)
            phy, *lite = more or ["-1"]  # only a dead letter needs the log offset
            handle = Handle(int(start), int(pop_ms), int(invisible_ms), int(revive_qid), flag, broker, int(queue_id), int(offset))
            return cls(handle, int(phy), *lite)
        except ValueError:
            raise Refused(
                Code.INVALID_RECEIPT_HANDLE, f"{text[:80]!r} is not a receipt handle: use the handle of the received message"
            ) from None


class TransactionId(NamedTuple):
    """The place of a half message."""

    queue_offset: int
    phy_offset: int
    broker: str

    def __str__(self) -> str:
        return f"{self.queue_offset}:{self.phy_offset}:{self.broker}"

    @classmethod
    def parse(cls, text: str) -> TransactionId:
        try:
            queue_offset, phy_offset, broker = text[:CHARS_MAX].split(":", 2)
            return cls(int(queue_offset), int(phy_offset), broker)
        except ValueError:
            raise Refused(
                Code.INVALID_TRANSACTION_ID, f"{text[:80]!r} is not a transaction id: use the id from the send's response"
            ) from None
