"""Reads what a server sends to the peer, for the facts that later steps need: handles, offsets and tokens."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from google.protobuf.message import DecodeError

from fuzz.encoding import ACK, DATA, PING, SETTINGS, Facts, http2_frame
from trmq.errors import RemoteProtocolError
from trmq.grpc import schema as pb
from trmq.grpc.descriptors import Proto
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.frame import FrameDecoder

RESPONSES = {
    "SendMessage": pb.SendMessageResponse,
    "ReceiveMessage": pb.ReceiveMessageResponse,
    "ChangeInvisibleDuration": pb.ChangeInvisibleDurationResponse,
    "Telemetry": pb.TelemetryCommand,
}
"""The responses that have facts. Of the others, only the status is read."""


class RemotingAnswers:
    """Each field of an answer is a fact. `served` gets the names of the requests that have succeeded."""

    def __init__(self, facts: Facts, served: set[str]) -> None:
        self.decoder = FrameDecoder(frame_bytes_max=1 << 30)
        self.codes: dict[int, int] = {}
        """Of the peer's requests, by opaque."""
        self.asked = 0
        """The opaque of the server's last request."""
        self._facts = facts
        self._served = served

    def take(self, data: bytes) -> None:
        for command in self.decoder.feed(data):
            with suppress(RemoteProtocolError):
                self._learn(command)

    def _learn(self, command: Command) -> None:
        self._facts.update(command.ext)
        if not command.is_response:
            self.asked = command.opaque
        elif command.code == ResponseCode.SUCCESS:
            with suppress(KeyError, ValueError):  # an edit has changed the opaque or the code
                self._served.add(RequestCode(self.codes[command.opaque]).name)
        with suppress(KeyError, ValueError):
            self._facts["phyOffset"] = str(int(command.ext["msgId"][-16:], 16))
        with suppress(KeyError, IndexError):
            self._facts["poppedOffset"] = command.ext["startOffsetInfo"].split(";")[0].split(" ")[2]


class GrpcAnswers:
    """Each text of a response is a fact, under the name of its field. `served` gets the names of the calls that have succeeded."""

    def __init__(self, facts: Facts, served: set[str]) -> None:
        self.methods: dict[int, str] = {}
        """Of the peer's calls, by stream."""
        self._facts = facts
        self._served = served
        self._frames = b""
        self._messages: dict[int, bytes] = {}

    def take(self, data: bytes) -> bytes:
        """Returns the acknowledgements that HTTP/2 demands."""
        self._frames += data
        replies = b""
        while len(self._frames) >= (end := 9 + int.from_bytes(self._frames[:3])):
            kind, flags = self._frames[3:5]
            stream = int.from_bytes(self._frames[5:9])
            payload = self._frames[9:end]
            self._frames = self._frames[end:]
            if kind == DATA:
                self._take_data(stream, payload)
            elif kind == PING and not flags & ACK:
                replies += http2_frame(PING, ACK, 0, payload)
            elif kind == SETTINGS and not flags & ACK:
                replies += http2_frame(SETTINGS, ACK, 0)
        return replies

    def _take_data(self, stream: int, payload: bytes) -> None:
        data = self._messages.get(stream, b"") + payload
        method = self.methods.get(stream, "")
        while len(data) >= (end := 5 + int.from_bytes(data[1:5])):
            with suppress(DecodeError):  # an edit has changed the method, or it is the health check
                response = RESPONSES.get(method, pb.Response).FromString(data[5:end])
                self._facts.update(_texts(response))
                if response.status.code == pb.Code.OK:
                    self._served.add(method)
            data = data[end:]
        self._messages[stream] = data


def _texts(message: Proto) -> Iterator[tuple[str, str]]:
    for field, value in message.ListFields():
        if isinstance(value, str):
            yield field.name, value
        elif field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for inner in [value] if hasattr(value, "ListFields") else value:
                yield from _texts(inner)
