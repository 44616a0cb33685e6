"""Cuts a stream into frames, and reads only what the proxy needs of each: code, opaque and flag. The bytes stay as they are."""

from __future__ import annotations

import struct

import msgspec

from trmq import kernel
from trmq.errors import RemoteProtocolError
from trmq.wire.codes import JSON, ROCKETMQ
from trmq.wire.command import Command
from trmq.wire.frame import FrameBuffer, FrameDecoder
from trmq.wire.headers import Int32

BINARY_FIXED_BYTES = 21


class Frame(msgspec.Struct, gc=False, eq=False):
    """One undecoded frame, with the proxy's notes on it. The kernel knows the order and the names of these fields."""

    code: int
    opaque: int
    flag: int
    data: bytes
    """The whole frame, with its length."""
    number: int = 0
    """A request's place among those of its link."""
    came_at: float = 0.0
    """When a request arrived from its client."""
    was_passed_on: bool = False
    """The request was sent to a broker, which may have carried it out."""
    was_refused: bool = False
    """A broker has refused the request, and the next master is to get it."""

    def command(self) -> Command:
        """Decode the whole frame. Raises `RemoteProtocolError`."""
        return decoded(self.data)


class _Head(msgspec.Struct, gc=False):
    code: Int32
    opaque: Int32
    flag: Int32 = 0


_start = struct.Struct(">II").unpack_from
_binary_head = struct.Struct(">h3xii").unpack_from
_json_head = msgspec.json.Decoder(_Head).decode


def decoded(data: bytes) -> Command:
    """Decode the bytes of one whole frame. Raises `RemoteProtocolError`."""
    decoder = FrameDecoder(len(data))
    for command in decoder.feed(data):
        return command
    raise decoder.failed or RemoteProtocolError("the frame is incomplete", fatal=True)


def _odd_frame(data: bytes) -> Frame:
    """Read a frame with the full decoder, after the quick way has failed. Raises `RemoteProtocolError`.

    Brokers also take a header with a null, or with a number in quotes.
    """
    command = decoded(data)
    return Frame(command.code, command.opaque, command.flag, data)


class FrameCutter(FrameBuffer[Frame]):
    """Cuts the bytes of one direction of a connection into `Frame`s."""

    def _cut(self, data: bytes, frames: list[Frame]) -> int:
        at = 0
        size = len(data)
        if kernel.compiled:
            at = kernel.native.cut_frames(data, (self.frame_bytes_max, self.header_bytes_max), Frame, frames)
        while size - at >= 8:
            # A frame begins with its length (4 bytes), the form of its header (1), and the size of the header (3).
            length, mark = _start(data, at)
            kind = mark >> 24
            header_size = mark & 0xFFFFFF
            if length > self.frame_bytes_max or header_size > length - 4 or header_size > self.header_bytes_max or kind > ROCKETMQ:
                raise self._refusal(data[at : at + 8])
            end = at + 4 + length
            if end > size:
                self.size = 4 + length
                return at
            whole = data[at:end]
            at = end
            if kind == JSON:
                try:
                    head = _json_head(whole[8 : 8 + header_size])
                    frames.append(Frame(head.code, head.opaque, head.flag, whole))
                except (ValueError, RecursionError):
                    frames.append(_odd_frame(whole))
            elif header_size >= BINARY_FIXED_BYTES:
                code, opaque, flag = _binary_head(whole, 8)
                frames.append(Frame(code, opaque, flag, whole))
            else:
                frames.append(_odd_frame(whole))
        # An impossible length is refused as soon as its four bytes have come.
        if size - at >= 4 and not 4 <= int.from_bytes(data[at : at + 4]) <= self.frame_bytes_max:
            raise self._refusal(data[at : at + 4])
        self.size = 8
        return at
