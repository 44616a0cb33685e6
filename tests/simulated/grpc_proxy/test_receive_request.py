"""A remembered request of ReceiveMessage is the same as a decoded one."""

import uuid

import pytest
from google.protobuf.message import DecodeError

from trmq.grpc import receive_request
from trmq.grpc import schema as pb
from trmq.grpc.receive_request import ATTEMPT_ID_HEAD, REMEMBERED_BYTES_MAX, UUID_BYTES, decode_receive_request, read_receive_request


def request(expression="*", **fields):
    queue = pb.MessageQueue(topic=pb.Resource(name="T"), id=-1, broker=pb.Broker(name="a"))
    wish = pb.FilterExpression(expression=expression)
    return pb.ReceiveMessageRequest(group=pb.Resource(name="g"), message_queue=queue, filter_expression=wish, **fields).SerializeToString()


@pytest.mark.parametrize(
    "data",
    [
        request(batch_size=32, auto_renew=True, long_polling_timeout=pb.time_of(20_000), attempt_id=str(uuid.uuid4())),
        request(invisible_duration=pb.time_of(15_000)),
        request(attempt_id="short"),
        request(attempt_id="ä" * (UUID_BYTES // 2)),
        request(attempt_id="first") + ATTEMPT_ID_HEAD + b"x" * UUID_BYTES,
        request(ATTEMPT_ID_HEAD.decode() + "x" * UUID_BYTES),
        request(attempt_id="a" + ATTEMPT_ID_HEAD.decode() + "x" * UUID_BYTES),
        b"",
    ],
    ids=["java", "no id", "short id", "id beyond ASCII", "two ids", "filter ends like an id", "long id ends like one", "empty"],
)
def test_it_is_read_alike(data):
    assert read_receive_request(data) == read_receive_request(data) == decode_receive_request(data)


def test_a_damaged_request_is_refused_also_if_it_ends_with_an_attempt_id():
    with pytest.raises(DecodeError):
        read_receive_request(b"\x0a\x7f" + ATTEMPT_ID_HEAD + b"x" * UUID_BYTES)


def test_only_small_requests_are_remembered_and_without_their_attempt_ids():
    receive_request._remembered.cache_clear()
    ids = [str(uuid.uuid4()) for _ in range(3)]
    assert [read_receive_request(request(attempt_id=one)).attempt_id for one in ids] == ids
    read_receive_request(request("x" * REMEMBERED_BYTES_MAX))
    assert receive_request._remembered.cache_info().currsize == 1
