"""The records of the trace topic. Clients write them as the bodies of ordinary messages; a broker does nothing for them.

Each record ends with 0x02, and 0x01 separates its fields. Source: ref:features#6; `TraceDataEncoder`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import attrs

FIELDS = {
    "Pub": "time_ms region group topic message_id tag keys store_host body_size cost_ms message_type offset_message_id success",
    "SubBefore": "time_ms region group request_id message_id reconsume_times keys",
    "SubAfter": "request_id message_id cost_ms success keys outcome time_ms group",
    "EndTransaction": "time_ms region group topic message_id tag keys store_host message_type transaction_id state from_check",
    "Recall": "time_ms region group topic message_id success",
}
"""The fields of each kind of record, in order. Older clients leave out the last ones."""
NULL = "null"

# Values of `message_type`.
NORMAL = 0
HALF = 1
DELAYED = 3


# Values of `outcome`.
CONSUMED = 0
FAILED = 4


@attrs.frozen
class TraceRecord:
    """One event in the life of a message, as a client reported it.

    `kind` is "Pub" (sent), "SubBefore" (handed to a consumer), "SubAfter" (handled), "EndTransaction" or "Recall". `success` is None for
    a kind without an outcome. `details` has all fields as text.
    """

    kind: str
    time_ms: int
    group: str
    message_id: str
    success: bool | None
    details: Mapping[str, str]


def encode_trace(kind: str, **values: object) -> str:
    """Encode one record. `values` must have each field that `FIELDS` lists for this kind."""
    return "\x01".join([kind, *(_text(values[name]) for name in FIELDS[kind].split())]) + "\x02"


def _text(value: object) -> str:
    """A field's value as Java prints it. A separator of fields in it becomes a blank."""
    return NULL if value is None else str(value).lower() if isinstance(value, bool) else str(value).replace("\x01", " ")


def decode_trace(body: bytes) -> Iterator[TraceRecord]:
    """Yield the records in a message's body. Any client may write to the topic, so this skips what it cannot read."""
    for line in body.decode("utf-8", "replace").split("\x02"):
        kind, *values = line.split("\x01")
        found = {name: value for name, value in zip(FIELDS.get(kind, "").split(), values, strict=False) if value not in ("", NULL)}
        time = found.get("time_ms", "0")
        if "message_id" in found and time.isdecimal() and len(time) < 20:
            success = found["success"] == "true" if "success" in found else None
            yield TraceRecord(
                kind, time_ms=int(time), group=found.get("group", ""), message_id=found["message_id"], success=success, details=found
            )
