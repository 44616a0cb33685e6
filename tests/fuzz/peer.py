"""`Peer`: plays a script against the ports of a deployment, from a simulated host of its own."""

from __future__ import annotations

from contextlib import suppress

import trio

from fuzz import encoding
from fuzz.answers import GrpcAnswers, RemotingAnswers
from fuzz.deployments.base import PRIVATE, Deployment, Port
from fuzz.encoding import Facts
from fuzz.oracles import require
from fuzz.steps import Call, Close, Connect, Http2Frame, Numbers, Raw, Request, Script, Wait, Write
from trmq.sim.sockets import SimStream
from trmq.wire.codes import FLAG_RESPONSE

PAUSE_S = 0.002
"""The simulated network has no delay, so most answers come within this time."""
WRITE_S = 1.0
"""A server may stop reading. Then the rest of a write is dropped after this time."""
PIECES_MAX = 64
ENDED = (trio.BrokenResourceError, trio.ClosedResourceError)


class Link:
    """One connection of the peer."""

    def __init__(self, step: Connect, port: Port, stream: SimStream, facts: Facts, served: set[str]) -> None:
        self.step = step
        self.port = port
        self.stream = stream
        self.remoting = RemotingAnswers(facts, served)
        self.grpc = GrpcAnswers(facts, served)
        self.received = bytearray()
        self.unsent = b""
        self.is_open = True
        self._facts = facts
        self._speaks_http2 = False
        self._last_stream = -1

    async def read(self) -> None:
        with suppress(*ENDED):
            async for data in self.stream:
                self.received += data
                self.remoting.take(data)
                if self._speaks_http2 and (replies := self.grpc.take(data)):
                    with suppress(trio.BusyResourceError):  # a write is blocked
                        self.stream.send_now(replies)
        self.is_open = False

    def add(self, step: Write) -> None:
        """Queue the bytes of a step. The first step of HTTP/2 brings the preface."""
        if isinstance(step, Call | Http2Frame) and not self._speaks_http2:
            self._speaks_http2 = True
            self.unsent += encoding.HTTP2_PREFACE + encoding.http2_frame(encoding.SETTINGS, 0, 0)
        self.unsent += encoding.edited(self._encode(step), step.edits)

    def _encode(self, step: Write) -> bytes:
        match step:
            case Raw():
                return self._facts.fill(step.data)
            case Numbers():
                return encoding.encode_numbers(step, self._facts)
            case Request() if step.flag & FLAG_RESPONSE:
                return encoding.encode_request(step, self.remoting.asked, self._facts)
            case Request():
                opaque = len(self.remoting.codes) + 1
                self.remoting.codes[opaque] = step.code
                return encoding.encode_request(step, opaque, self._facts)
            case Call():
                if step.headers:
                    self._last_stream += 2
                    self.grpc.methods[self._last_stream] = step.headers.get(":path", "").rpartition("/")[2]
                return encoding.encode_call(step, self._last_stream, self._facts)
        assert isinstance(step, Http2Frame)
        stream = self._last_stream if step.stream == -1 else step.stream
        return encoding.http2_frame(step.kind, step.flags, stream, self._facts.fill(step.payload))

    async def flush(self) -> None:
        data = self.unsent
        self.unsent = b""
        size = self.step.piece_bytes
        with trio.move_on_after(WRITE_S), suppress(*ENDED):
            for _ in range(PIECES_MAX if size else 0):
                if len(data) > size:
                    await self.stream.send_all(data[:size])
                    await trio.sleep(PAUSE_S / PIECES_MAX)
                    data = data[size:]
            await self.stream.send_all(data)

    async def end(self, how: str) -> None:
        if self.unsent:
            await self.flush()
        if how == "half":
            with suppress(*ENDED):
                await self.stream.send_eof()
            return
        self.is_open = False
        if how == "reset":
            self.stream.abort()
        elif how == "close":
            self.stream.close()


class Peer:
    """Plays one script. `served` gets the names of the requests that have succeeded."""

    def __init__(self, deployment: Deployment, served: set[str]) -> None:
        self._deployment = deployment
        self._served = served
        self._facts = Facts(deployment.facts())
        self._links: list[Link] = []
        self._wait_s = deployment.wait_s_max

    async def play(self, script: Script) -> None:
        """Raises `Finding` if a server has sent something that it must not."""
        async with trio.open_nursery() as self._readers:
            for step in script:
                with suppress(ConnectionRefusedError):  # a broker closes its ports while it changes its role
                    await self._take(step)
            for link in self._links:
                stays_silent = link.step.end == "silence"
                await link.end("close" if stays_silent and not self._deployment.outwaits_silence else link.step.end)
            self._readers.cancel_scope.cancel()
        for link in self._links:
            require(PRIVATE not in link.received, f"the port {link.step.port} has sent a message that the peer may not read")
            if link.port.sends_only_frames:
                failure = link.remoting.decoder.failed
                require(failure is None, f"the port {link.step.port} has sent bytes that are no frame: {failure}")

    async def _take(self, step: Connect | Close | Wait | Write) -> None:
        match step:
            case Connect():
                await self._connect(step)
            case Close() if self._links:
                await self._links[step.connection % len(self._links)].end(step.how)
                await trio.sleep(PAUSE_S)
            case Wait():
                seconds = min(step.ms / 1000, self._wait_s)
                self._wait_s -= seconds
                await trio.sleep(seconds)
            case Write():
                link = await self._open_link(step.connection)
                link.add(step)
                if step.pause:
                    await link.flush()
                    await trio.sleep(PAUSE_S)

    async def _open_link(self, index: int) -> Link:
        """The connection with this index. If it has ended, a new one to its port."""
        if not self._links:
            return await self._connect(Connect(""))
        link = self._links[index % len(self._links)]
        return link if link.is_open else await self._connect(link.step)

    async def _connect(self, step: Connect) -> Link:
        port = self._deployment.port(step.port)
        stream = await self._deployment.peer.connect(port.address)
        link = Link(step, port, stream, self._facts, self._served)
        self._links.append(link)
        if step.reads:
            self._readers.start_soon(link.read)
        return link
