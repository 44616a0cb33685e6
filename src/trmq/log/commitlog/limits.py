"""Which messages can be stored."""

from __future__ import annotations

from trmq.errors import MessageIllegal
from trmq.log.commitlog.scan import LOST_SECTOR
from trmq.message import PROPERTIES_BYTES_MAX

SHORT_BYTES = len(LOST_SECTOR) - 1
"""Properties up to this size need no check."""


def check_message(body_size: int, body_max: int, properties: bytes, *, again: bool = False) -> None:
    """Raise `MessageIllegal` if a message cannot be stored.

    `again` says that the message was accepted before, perhaps under other rules. Then only the limit of the record format applies.
    """
    if len(properties) > PROPERTIES_BYTES_MAX:
        raise MessageIllegal(f"the properties have {len(properties)} bytes, at most {PROPERTIES_BYTES_MAX} can be stored")
    if again:
        return
    if body_size > body_max:
        raise MessageIllegal(f"the body has {body_size} bytes, maxMessageSize is {body_max}")
    # After a power cut, recovery would take these zeros for a lost sector, and could end the log at this record.
    if LOST_SECTOR in properties:
        raise MessageIllegal(f"the properties have more than {SHORT_BYTES} zero bytes in a row; put binary data into the body")
