"""Random requests of gRPC, and records for its consumers. Most are ordinary, and the others have one or two odd fields."""

from trmq.common.record import encode_record
from trmq.grpc import schema as pb
from trmq.message import encode_properties
from trmq.wire.command import Command, send_ok

ODD_TEXTS = ("", " ", "\u3000", "a b", "a|b", 'a"\\b', "中文😀", "a\x01b", "a\x02b", "\n", "\x7f", "\x85", "\u2028", "x" * 63, "x" * 64)
ODD_TEXTS += ("é" * 32, "x" * 255, "x" * 256, "x" * 16_380, "x" * 33_000)
ODD_NAMES = ("", "KEYS", "WAIT", "DELAY", "TRAN_MSG", "TIMER_OUT_MS", "TIMER_DELIVER_MS", "__SHARDINGKEY", "_SYS_MSG_PRIORITY_", "城", "\t")
HOSTS = (bytes([127, 0, 0, 1, 0, 0, 42, 159]), bytes(15) + b"\1\0\0\0\x50", b"\x20\1" + bytes(6) + b"\0\1" + bytes(9) + b"\7")
HOSTS += (bytes(10) + b"\xff\xff\1\2\3\4" + bytes(4), bytes(12) + b"\1\2\3\4" + bytes(4), bytes(4) + b"\xff" * 4)


def _or_odd(chance, usual, odd=ODD_TEXTS, share=0.06):
    return chance.choice(odd) if chance.random() < share else usual


def _own_properties(chance):
    count = _or_odd(chance, chance.randrange(4), (128, 129))
    return {_or_odd(chance, f"p{number}", ODD_NAMES, 0.1 / count): _or_odd(chance, "v", share=0.1 / count) for number in range(count)}


def send_request(chance):
    system = pb.SystemProperties(
        tag=_or_odd(chance, "paid"),
        keys=[_or_odd(chance, f"order-{chance.random()}") for _ in range(chance.randrange(3))],
        message_id=_or_odd(chance, chance.randbytes(17).hex()),
        body_encoding=_or_odd(chance, 1, (0, 2, 3, -1)),
        message_type=_or_odd(chance, 1, range(-1, 8)),
        born_timestamp=_or_odd(chance, pb.time_of(chance.randrange(1 << 41)), (pb.Time(), pb.Time(seconds=1 << 62), pb.Time(nanos=-1))),
        born_host=_or_odd(chance, "host"),
        trace_context=_or_odd(chance, ""),
        message_group=_or_odd(chance, chance.choice(["", "o-17"])),
        lite_topic=_or_odd(chance, None, ("", "lite")),
        priority=_or_odd(chance, None, (0, 1)),
        delivery_timestamp=_or_odd(chance, None, (pb.Time(), pb.time_of(5))),
    )
    topic, body = pb.Resource(name=_or_odd(chance, "T")), chance.randbytes(_or_odd(chance, 100, (0, 1, 70_000)))
    message = pb.Message(topic=topic, user_properties=_own_properties(chance), system_properties=system, body=body)
    return pb.SendMessageRequest(messages=[message] * _or_odd(chance, 1, (0, 2))).SerializeToString()


def ack_request(chance):
    parts = [
        _or_odd(chance, part, ("", "-1", "x", "07", "1 2", "9" * 20), 0.02) for part in ("5", "17", "30", "0", "0", "a", "3", "8", "640")
    ]
    entry = pb.AckMessageEntry(message_id=_or_odd(chance, "id"), receipt_handle=" ".join(parts))
    names = {"group": pb.Resource(name=_or_odd(chance, "g")), "topic": pb.Resource(name=_or_odd(chance, "T"))}
    return pb.AckMessageRequest(entries=[entry] * _or_odd(chance, 1, (0, 2)), **names).SerializeToString()


def popped_record(chance):
    short = [text for text in ODD_TEXTS if len(text) < 300 and "\x02" not in text]
    known = {
        "UNIQ_KEY": "01AB",
        "TAGS": "paid",
        "KEYS": "a  b",
        "__BORNHOST": chance.choice(["", "host"]),
        "TRACE_CONTEXT": "t",
        "WAIT": "true",
    }
    own = {_or_odd(chance, "p", ODD_NAMES, 0.3): _or_odd(chance, "7", short)}
    text = encode_properties({name: _or_odd(chance, value, short) for name, value in known.items()} | own)
    text += _or_odd(chance, b"", (b"TAGS\1again", b"p\1\2", b"broken\2", b"q\1\xff\2", b"\xff\1q\2"))
    born_ms, hosts = _or_odd(chance, chance.randrange(1 << 41), (-1, 1 << 60)), [_or_odd(chance, HOSTS[0], HOSTS, 0.2) for _ in range(2)]
    place = _or_odd(chance, b"T", (b"U",)), _or_odd(chance, 0, (1,)), chance.randrange(1 << 40), chance.randrange(1 << 50)
    sys_flag, retries = _or_odd(chance, 0, (1, 2, 8)), _or_odd(chance, 0, (-1, 3, 4))
    return bytes(encode_record(*place, chance.randbytes(50), text, 0, sys_flag, born_ms, hosts[0], 1_798_310_000_123, hosts[1], retries))


def send_answer(chance):
    request = Command(310, chance.randrange(1 << 31), serialize=_or_odd(chance, 0, (1,)))
    more = _or_odd(chance, None, ({"recallHandle": "é"}, {"queueOffset": "x"}))
    return send_ok(request, _or_odd(chance, 0, (10, 12)), "7F00", 3, _or_odd(chance, chance.randrange(1 << 40), (0, -1)), "key", more=more)


def damaged(chance, data):
    """Every fourth is changed at one byte, or has a second request merged into it."""
    at = chance.randrange(len(data) or 1)
    return _or_odd(chance, data, (data[:at] + chance.randbytes(1) + data[at + 1 :], data[:at], data + data, data + b"\x78\1"), 0.25)
