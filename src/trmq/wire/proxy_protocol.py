"""The PROXY protocol: the header in which a proxy or a balancer tells a server the two ends of a client's connection.

Version 1 is a line of text, and version 2 is binary. Both come before all other bytes, also before TLS.

Source: HAProxy's `doc/proxy-protocol.txt`; Apache's servers read it in `NettyRemotingServer.HandshakeHandler`.
"""

from __future__ import annotations

import re
import struct
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from trmq.host import Address

V1_START = b"PROXY "
V2_START = b"\r\n\r\n\x00\r\nQUIT\n"
V1_BYTES_MAX = 107
V2_BYTES_MAX = 4096
"""The largest header of version 2 that is read.

The format allows 64 KiB. But a header is read before any budget counts it, and balancers add at most a few hundred bytes of TLVs (optional
fields).
"""

# Version 2 with its command. LOCAL is a connection of the balancer itself, such as a health check.
LOCAL = 0x20
PROXY = 0x21

# The byte of version 2 that names the address family and the transport.
TCP4 = 0x11
TCP6 = 0x21
NOT_TRUSTED = (
    "it sends a PROXY protocol header, which only a broker's or a proxy's ports for clients accept, and only from "
    "proxyProtocolTrustedAddresses: add the sender's address to that setting, or switch the header off at the sender"
)

_V2_HEAD = struct.Struct(">12sBBH")
_V2_ENDS = {TCP4: struct.Struct(">4s4sHH"), TCP6: struct.Struct(">16s16sHH")}
_V1_TCP = re.compile(rb"PROXY TCP[46] ([0-9a-fA-F:.]+) ([0-9a-fA-F:.]+) (\d{1,5}) (\d{1,5})")


class BadHeader(ValueError):
    """A PROXY protocol header cannot be read. The error's text says what is wrong with the header."""


class Header(NamedTuple):
    """A parsed PROXY protocol header."""

    size: int
    """The length of the header in bytes; 0 if the connection begins without one."""
    ends: tuple[Address, Address] | None = None
    """The client's address and the one that it dialled. None if the header names none, so those of the socket apply."""


def encode_header(client: Address, server: Address) -> bytes:
    """Encode a header of version 2. Both addresses must be ips, not host names.

    A header has one address family, so IPv4 is mapped to IPv6 if the other address is IPv6.
    """
    ips = [ip_address(ip).packed for ip, _ in (client, server)]
    family = TCP4 if all(len(ip) == 4 for ip in ips) else TCP6
    if family == TCP6:
        ips = [(b"\xff\xff" + ip).rjust(16, b"\0") if len(ip) == 4 else ip for ip in ips]
    ends = _V2_ENDS[family].pack(*ips, client[1], server[1])
    return _V2_HEAD.pack(V2_START, PROXY, family, len(ends)) + ends


def begins_header(data: bytes) -> bool:
    """Whether the first four bytes of a connection are those of a header. No frame, TLS record or HTTP/2 preface has them."""
    return data[:4] in (V1_START[:4], V2_START[:4])


def parse_header(data: bytes) -> Header | None:
    """The header at the beginning of a connection's bytes, or None if more bytes are needed. Raises `BadHeader`."""
    if data.startswith(V2_START):
        return _parse_v2(data)
    if data.startswith(V1_START):
        return _parse_v1(data)
    return None if V1_START.startswith(data) or V2_START.startswith(data) else Header(0)


def _parse_v1(data: bytes) -> Header | None:
    """Parse a header of version 1, a line such as `PROXY TCP4 10.0.0.1 10.0.0.2 50000 10911`. None if the line is not complete."""
    line, ended, _ = data[:V1_BYTES_MAX].partition(b"\r\n")
    if not ended:
        if len(data) >= V1_BYTES_MAX:
            raise BadHeader(f"its line has more than {V1_BYTES_MAX} bytes")
        return None
    size = len(line) + len(ended)
    if line.split(b" ")[1] == b"UNKNOWN":
        return Header(size)
    found = _V1_TCP.fullmatch(line)
    if not found or max(int(found[3]), int(found[4])) > 65535:
        raise BadHeader("its line is not of the form `PROXY TCP4|TCP6 CLIENT_IP SERVER_IP CLIENT_PORT SERVER_PORT`")
    try:
        client, server = (_spelled(ip_address(ip.decode())) for ip in (found[1], found[2]))
    except ValueError:
        raise BadHeader("the client or server address in its line is no IP address") from None
    return Header(size, ((client, int(found[3])), (server, int(found[4]))))


def _parse_v2(data: bytes) -> Header | None:
    """Parse a binary header of version 2. None if it is not complete."""
    if len(data) < _V2_HEAD.size:
        return None
    _, command, family, length = _V2_HEAD.unpack_from(data)
    size = _V2_HEAD.size + length
    if command not in (LOCAL, PROXY):
        raise BadHeader("its version or its command is unknown")
    if size > V2_BYTES_MAX:
        raise BadHeader(f"it has more than {V2_BYTES_MAX} bytes")
    if len(data) < size:
        return None
    if command == LOCAL or family not in _V2_ENDS:  # such as a client at a Unix socket
        return Header(size)
    if length < _V2_ENDS[family].size:
        raise BadHeader("it is too short for its addresses")
    client, server, client_port, server_port = _V2_ENDS[family].unpack_from(data, _V2_HEAD.size)  # the TLVs after them are skipped
    return Header(size, ((_spelled(ip_address(client)), client_port), (_spelled(ip_address(server)), server_port)))


def _spelled(ip: IPv4Address | IPv6Address) -> str:
    """The address as text, in the form of `Host.ends`: an IPv4 address that is mapped to IPv6 is written as IPv4."""
    return str(ip.ipv4_mapped or ip) if isinstance(ip, IPv6Address) else str(ip)
