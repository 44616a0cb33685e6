"""Scripts for the first bytes of a connection: a header of the PROXY protocol, and the start of TLS."""

from __future__ import annotations

import ssl
from contextlib import suppress

from fuzz.seeds import broker, grpc
from fuzz.steps import Connect, Raw, Script, Step, Wait
from trmq.wire import proxy_protocol
from trmq.wire.codes import RequestCode as Code
from trmq.wire.proxy_protocol import encode_header

HEADERS = (
    encode_header(("10.200.0.1", 50000), ("10.7.0.5", 20911)),
    encode_header(("fd00::1", 50000), ("10.7.0.5", 20911)),
    proxy_protocol.V2_START + bytes([proxy_protocol.LOCAL, 0, 0, 4]) + b"\4\0\1x",  # a health check, with one TLV
    b"PROXY TCP4 10.200.0.1 10.7.0.5 50000 20911\r\n",
    b"PROXY TCP6 fd00::1 ::ffff:10.7.0.5 50000 20911\r\n",
    b"PROXY UNKNOWN\r\n",
)
PORTS = ("broker", "replication", "names", "grpc", "proxy", "proxy names", "only TLS", "only TLS names")


def client_hello(version: ssl.TLSVersion) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.maximum_version = version
    context.set_alpn_protocols(["h2"])
    written = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), written, server_hostname="mq").do_handshake()
    return written.read()


def first_requests(port: str) -> list[Step]:
    """These put the addresses of a header into a record, a route or a table."""
    if port == "grpc":
        return [grpc.send(), grpc.receive()]
    if port.endswith("names"):
        return [broker.request(Code.GET_ROUTEINFO_BY_TOPIC, topic="T")]
    return [broker.heartbeat(), broker.send(), broker.ask(Code.GET_CONSUMER_CONNECTION_LIST)]


def openings() -> list[Script]:
    hellos = [Raw(client_hello(version)) for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3)]
    more_tls = Raw(b"\x14\x03\x03\x00\x01\x01" + b"\x17\x03\x03\x00\x20" + bytes(32))  # a change of the cipher, and a record
    return [
        *([Connect(port), Raw(header), *first_requests(port)] for port in PORTS for header in HEADERS),
        *([Connect(port), hello, more_tls] for port in PORTS for hello in hellos),
        *([Connect(port, piece_bytes=5), Raw(HEADERS[0], pause=False), hellos[1]] for port in PORTS),
        *([Connect(port, end="silence"), Raw(start)] for port in PORTS for start in (HEADERS[3][:20], hellos[0].data[:20])),
        [Connect("broker"), Raw(HEADERS[0][:14]), Connect("proxy"), Raw(b"PROXY "), Connect("grpc"), hellos[0], Wait(11_000)],
    ]
