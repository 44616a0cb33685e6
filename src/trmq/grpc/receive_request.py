"""`ReceiveRequest`: a request of ReceiveMessage as plain values.

A consumer repeats one request, and changes only its attempt id. Decoding it and reading its nested fields is a large part of a receive's
work, so the requests that were seen last are remembered without that id.
"""

from __future__ import annotations

from functools import lru_cache

import msgspec
from google.protobuf.message import DecodeError

from . import schema as pb

REMEMBERED_MAX = 4096
"""How many decoded requests are remembered."""
REMEMBERED_BYTES_MAX = 1024
"""A larger request is decoded each time."""

UUID_BYTES = 36
ATTEMPT_ID_HEAD = bytes([8 << 3 | 2, UUID_BYTES])
"""The tag and the length of the field `attempt_id`. The official clients put a UUID there, and write that field last."""
_HEAD_AT = -UUID_BYTES - len(ATTEMPT_ID_HEAD)


class ReceiveRequest(msgspec.Struct, frozen=True, gc=False):
    """The fields of a request that the proxy uses.

    It has no protobuf member. That would keep the whole decoded request in memory, which can take thirty times its size.
    """

    group: str
    topic: str
    broker: str
    queue_id: int
    encoded_resource: bytes
    """The topic as the client has named it. Each delivered message repeats that."""
    filter_type: int
    expression: str
    batch_size: int
    invisible_ms: int
    auto_renew: bool
    wait_ms: int | None
    """The long polling time. Older clients do not send it."""
    attempt_id: str


def read_receive_request(data: bytes) -> ReceiveRequest:
    """Decode a request with its attempt id, using the remembered ones. Raises `DecodeError`."""
    request, attempt_id = split_receive_request(data)
    return msgspec.structs.replace(request, attempt_id=attempt_id)


def split_receive_request(data: bytes) -> tuple[ReceiveRequest, str]:
    """Return the decoded request, which may lack its attempt id, and that id. Raises `DecodeError`.

    For a repeated request, the result is usually the same object, so callers can compare by identity.
    """
    attempt_id = data[-UUID_BYTES:]
    if len(data) > REMEMBERED_BYTES_MAX:
        request = decode_receive_request(data)
    elif data[_HEAD_AT:-UUID_BYTES] != ATTEMPT_ID_HEAD or not attempt_id.isascii():
        request = _remembered(data)
    else:
        try:
            return _remembered(data[:_HEAD_AT]), attempt_id.decode()
        except DecodeError:  # the end of another field, such as a filter, may look like an attempt id
            request = decode_receive_request(data)
    return request, request.attempt_id


def decode_receive_request(data: bytes) -> ReceiveRequest:
    request = pb.ReceiveMessageRequest.FromString(data)
    queue = request.message_queue
    return ReceiveRequest(
        group=request.group.name,
        topic=queue.topic.name,
        broker=queue.broker.name,
        queue_id=queue.id,
        encoded_resource=queue.topic.SerializeToString(),
        filter_type=request.filter_expression.type,
        expression=request.filter_expression.expression,
        batch_size=request.batch_size,
        invisible_ms=pb.ms_of(request.invisible_duration),
        auto_renew=request.auto_renew,
        wait_ms=pb.ms_of(request.long_polling_timeout) if request.HasField("long_polling_timeout") else None,
        attempt_id=request.attempt_id,
    )


_remembered = lru_cache(maxsize=REMEMBERED_MAX)(decode_receive_request)
