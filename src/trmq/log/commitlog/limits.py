"""Which messages can be stored."""

from __future__ import annotations

from trmq.errors import MessageIllegal
from trmq.log.commitlog.scan import LOST_SECTOR
from trmq.message import PROPERTIES_BYTES_MAX

SHORT_BYTES = len(LOST_SECTOR) - 1
"""Properties up to this size need no check."""


def check_message(body_size: int, body_max: int, properties: bytes, *, again: bool = False) -> None:
    """Raises `MessageIllegal`. `again`: the message was accepted before, perhaps under other rules."""
    if len(properties) > PROPERTIES_BYTES_MAX:
        raise MessageIllegal(f"the properties have {len(properties)} bytes, at most {PROPERTIES_BYTES_MAX} can be stored")
    if again:
        return
    if body_size > body_max:
        raise MessageIllegal(f"the body has {body_size} bytes, maxMessageSize is {body_max}")
    if LOST_SECTOR in properties:  # after a power cut the log could end there
        raise MessageIllegal(f"the properties have more than {SHORT_BYTES} zero bytes in a row; put binary data into the body")
