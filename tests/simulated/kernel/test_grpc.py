"""What the kernel translates for gRPC, Python accepts too, and with the same result."""

import random

from simulated.kernel.grpc_requests import ack_request, damaged, popped_record, send_answer, send_request
from simulated.kernel.paths import needs_kernel
from trmq import kernel
from trmq.client.values.messages import Received, decode_received
from trmq.grpc import schema as pb
from trmq.grpc.handlers.produce import response_of
from trmq.grpc.http2 import METADATA, framed, read_headers
from trmq.grpc.messages import FIFO, NORMAL, fill, properties_of, translator, type_of
from trmq.grpc.receipts import Receipt
from trmq.grpc.status import OK
from trmq.message import PROPERTIES_BYTES_MAX, encode_properties
from trmq.wire.codes import RequestCode
from trmq.wire.command import HEADER_END, encode_request
from trmq.wire.frame import FrameDecoder
from trmq.wire.headers.send import SendMessageV2
from trmq.wire.pop import Handle

pytestmark = needs_kernel
COUNT = 2000


def taken(seed, make, translate):
    """The inputs that the kernel takes, each with its result. It must take many, and leave many."""
    chance = random.Random(seed)
    inputs = [damaged(chance, make(chance)) for _ in range(COUNT)]
    found = [(data, result) for data in inputs if (result := translate(data)) is not None]
    assert COUNT / 5 < len(found) < COUNT * 0.9
    return found


def test_a_send_becomes_the_same_frame_and_the_same_response(seed):
    for data, sends in taken(seed, send_request, lambda data: translator().sends([(None, data)])):
        (message,) = pb.SendMessageRequest.FromString(data).messages
        name, system = message.topic.name, message.system_properties
        properties = properties_of(message, system)
        encoded = encode_properties(properties)
        assert type_of(properties) is (FIFO if system.message_group else NORMAL)
        assert (system.body_encoding != pb.Encoding.GZIP, len(encoded) <= PROPERTIES_BYTES_MAX) == (True, True)
        assert sends.parts() == [(name, [system.message_group or None], len(message.body) or None)]
        assert sends.name(0) == (name, system.message_id, system.message_group or None)
        fields = SendMessageV2(name, name, name, 1, 3, 0, pb.ms_of(system.born_timestamp) or None, 0, encoded.decode())
        assert sends.frames([0], [3], HEADER_END, 77) == encode_request(RequestCode.SEND_MESSAGE_V2, 77, fields, message.body)
        entries = [pb.SendResultEntry(status=OK, message_id=system.message_id, offset=offset) for offset in (0, 1 << 40)]
        assert sends.stored([0, 0], [0, 1 << 40]) == [framed(response_of([entry])) for entry in entries]


def test_a_property_with_an_unknown_field_is_left_to_python():
    system = pb.SystemProperties(message_id="id", born_timestamp=pb.time_of(1))
    start = pb.Message(topic=pb.Resource(name="T"), system_properties=system, body=b"x").SerializeToString()
    known, unknown = start + b"\x12\6\x0a\1p\x12\1v", start + b"\x12\x08\x0a\1p\x12\1v\x18\1"
    assert [bool(translator().sends([(None, bytes([10, len(one)]) + one)])) for one in (known, unknown)] == [True, False]


def test_the_same_headers_are_read(seed):
    chance, names = random.Random(seed), [*METADATA, b":path", b"grpc-timeout", b"te", b"x-mq-client-i", b""]
    for _ in range(COUNT):
        fields = tuple((chance.choice(names), chance.randbytes(chance.randrange(3))) for _ in range(chance.randrange(12)))
        assert kernel.native.HeaderReader(METADATA).read(fields) == read_headers(fields)


def test_an_answer_to_a_send_gives_the_same_offset(seed):
    for data, run in taken(seed, send_answer, lambda data: kernel.native.cut_send_answers(data, 0)):
        answers = FrameDecoder().feed(data[: run.end])
        assert b"".join(map(run.frame, range(run.count))) == data[: run.end]
        assert [(one.code, one.flag) for one in answers] == [(0, 1)] * run.count
        assert ([one.opaque for one in answers], [int(one.ext["queueOffset"]) for one in answers]) == run.offsets()


def test_an_ack_names_the_same_message(seed):
    for data, (group, topic, receipt, pop, offset, response) in taken(seed, ack_request, translator().ack):
        request = pb.AckMessageRequest.FromString(data)
        (entry,) = request.entries
        assert (group, topic, receipt) == (request.group.name, request.topic.name, entry.receipt_handle)
        assert receipt == str(Receipt(Handle(*pop, offset), int(receipt.rpartition(" ")[2])))
        (result,) = (answer := pb.AckMessageResponse.FromString(response[5:])).entries
        assert (answer.status, result.status, result.message_id, result.receipt_handle) == (OK, OK, entry.message_id, receipt)


def test_a_record_becomes_the_same_message(seed):
    topic = pb.Resource(resource_namespace="", name="T")

    def deliver(records):
        return translator().deliver(records, topic.SerializeToString(), ("0 77777 9;0 0 4", 17, 30, 0, "a"), ["paid", "again"], 3, 1234)

    for records, (responses, receipts) in taken(seed, popped_record, deliver):
        first = framed(pb.ReceiveMessageResponse(status=OK))
        assert responses.startswith(first)
        responses = responses.removeprefix(first)
        for stored, noted in zip(decode_received(records, "a", Received), receipts, strict=True):
            assert (stored.queue.topic, stored.tag in ("paid", "again"), stored.reconsume_times <= 3) == ("T", True, True)
            expected, end = pb.ReceiveMessageResponse(), 5 + int.from_bytes(responses[:5])
            receipt = str(Receipt(Handle(4, 17, 30, 0, "0", "a", stored.queue.queue_id, stored.offset), stored.phy_offset))
            fill(expected.message, stored, topic).receipt_handle = receipt
            assert (pb.ReceiveMessageResponse.FromString(responses[5:end]), noted) == (expected, (receipt, stored.reconsume_times))
            responses = responses[end:]
        assert responses == framed(pb.ReceiveMessageResponse(delivery_timestamp=pb.time_of(1234)))
