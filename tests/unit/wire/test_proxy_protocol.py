"""The header of the PROXY protocol. The bytes of version 2 follow HAProxy's specification."""

import pytest

from trmq.wire.proxy_protocol import BadHeader, Header, encode_header, parse_header

V2 = b"\r\n\r\n\x00\r\nQUIT\n"
FOUR, SIX = (("10.1.2.3", 50000), ("10.0.0.9", 10911)), (("fd00::1", 50000), ("::1", 10911))
ENDS = bytes.fromhex("0a010203 0a000009 c350 2a9f")


@pytest.mark.parametrize(
    ("data", "ends"),
    [
        (b"PROXY TCP4 10.1.2.3 10.0.0.9 50000 10911\r\n", FOUR),
        (b"PROXY TCP6 FD00:0::1 ::1 50000 10911\r\n", SIX),
        (b"PROXY TCP6 ::ffff:10.1.2.3 ::ffff:10.0.0.9 50000 10911\r\n", FOUR),
        (b"PROXY UNKNOWN\r\n", None),
        (b"PROXY UNKNOWN ::1 ::1 1 2\r\n", None),
        (V2 + b"\x21\x11\x00\x0c" + ENDS, FOUR),
        (V2 + b"\x21\x11\x00\x13" + ENDS + b"\xea\x00\x04vpce", FOUR),
        (V2 + b"\x20\x00\x00\x00", None),
        (V2 + b"\x20\x11\x00\x0c" + ENDS, None),
        (V2 + b"\x21\x31\x00\xd8" + bytes(216), None),
    ],
)
def test_a_header_is_complete_with_its_last_byte_and_takes_no_more(data, ends):
    assert {parse_header(data[:size]) for size in range(len(data))} == {None}
    assert parse_header(data) == parse_header(data + b"\r\n" + bytes(200)) == Header(len(data), ends)


@pytest.mark.parametrize("ends", [FOUR, SIX, (FOUR[0], SIX[1]), (SIX[0], FOUR[1])])
def test_an_encoded_header_gives_its_ends_back(ends):
    assert parse_header(encode_header(*ends)).ends == ends


@pytest.mark.parametrize("data", [b"\x00", b"\x16\x03\x01", b"PRI * HTTP/2.0", b"\r\n\r\nGET"])
def test_other_first_bytes_are_no_header(data):
    assert parse_header(data) == Header(0)


@pytest.mark.parametrize(
    "data",
    [
        b"PROXY \r\n",
        b"PROXY UNKNOWN " + b"x" * 93,
        b"PROXY TCP4 10.1.2 10.0.0.9 1 2\r\n",
        b"PROXY TCP4 10.1.2.3 10.0.0.9 65536 2\r\n",
        V2 + b"\x31\x11\x00\x0c",
        V2 + b"\x21\x11\xff\xff",
        V2 + b"\x21\x21\x00\x0c" + ENDS,
    ],
)
def test_a_bad_header_is_refused_without_waiting_for_more(data):
    with pytest.raises(BadHeader):
        parse_header(data)
