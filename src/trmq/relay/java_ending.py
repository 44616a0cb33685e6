"""Makes a Java client fail its open requests at once when its link ends, so that it has the time to retry them.

Java fails them only if it closes the connection *itself*. It does so when a read meets a reset. But if one of its writes meets the reset
first, the requests run into their timeout. It also closes a connection on which a frame cannot be decoded. So the proxy ends a Java
client's link with an empty frame. That is safe only between two frames, so the lengths of the answers are followed.

Source: `NettyDecoder#decode`, `NettyRemotingClient.NettyConnectManageHandler#close`; 4.9.8 and 5.5.0.
"""

from __future__ import annotations

from trmq.wire.frame import FrameDecoder

EMPTY_FRAME = bytes(4)


def is_java(first: bytes) -> bool:
    """By the header of a connection's first frame. False if `first` does not hold it, as with TLS."""
    header_end = 8 + int.from_bytes(first[5:8], "big")
    without_body = (header_end - 4).to_bytes(4, "big") + first[4:header_end]
    return any(one.language == "JAVA" for one in FrameDecoder().feed(without_body))


class FrameEnds:
    """Follows the length fields of a stream of frames."""

    def __init__(self) -> None:
        self._left = 0  # of the present frame
        self._length = b""  # the beginning of a length field
        self.uncertain = False
        """Set this during a write that may be cancelled."""

    @property
    def between_frames(self) -> bool:
        return not (self._left or self._length or self.uncertain)

    def feed(self, data: bytes) -> None:
        if self._length:
            data, self._length = self._length + data, b""
        at, size = self._left, len(data)
        while at + 4 <= size:
            at += 4 + int.from_bytes(data[at : at + 4], "big")
        self._left, self._length = max(0, at - size), data[at:]
