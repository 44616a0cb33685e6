"""`TlsStream`: TLS on a stream of any host.

Rejected: `trio.SSLStream`. It cannot send without waiting, so each answer would need a task, and it takes locks for each call.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from trmq.host import Buffer, Host

from .contexts import Contexts
from .problems import explain
from .trust import Trust

RECORD_BYTES = 16 * 1024
"""OpenSSL gets at most this much at a time, because its buffers never shrink."""

# A record's head ends with the size of its encrypted part, in two bytes. Source: RFC 5246, 6.2.3.
HEAD_BYTES = 5
SEALED_BYTES_MAX = RECORD_BYTES + 2048

EMPTY_RECORDS_MAX = 16
"""Records without content in one read, such as key updates and session tickets. A read full of key updates would take 35 ms."""
TOO_MANY_KEYS = "it asks for a new TLS handshake or key again and again"
CHUNK_BYTES = 64 * 1024
"""The size of one read or write. It limits the memory that no budget counts, and the time for a flood of tiny records."""
HANDSHAKE_BYTES_MAX = 64 * 1024
REPLY_BYTES_MAX = 1024
"""OpenSSL answers each request for a new handshake or key. The answers stay in memory until the next write, which may never come."""

# Received bytes without content are waste, except `FREE_BYTES` in each read. They cost time, and no reader sees them.
WASTE_BYTES_MAX = 2 * RECORD_BYTES
FREE_BYTES = 256


class HandshakeFailed(OSError):
    """The text says why, and what helps."""


class TlsStream(trio.abc.Stream):
    """Call `begin` and `shake_hands` first. `aclose` sends no close_notify: a frame has a length, so a reader notices a cut.

    The streams that share `wasteful` take turns after much waste, one in each round of the event loop.
    """

    _tls: ssl.SSLObject
    _contexts: Contexts
    _trust: Trust | None = None
    """The last one that has admitted the peer."""

    def __init__(self, host: Host, below: trio.abc.Stream, wasteful: trio.Lock | None = None) -> None:
        self.below = below
        self._host = host
        self._wasteful = wasteful
        self._waste = 0
        self._incomplete = b""  # the beginning of the next record
        self._received = b""  # decrypted, but not returned yet
        self._ended = False
        self._unsent: Buffer = b""  # encrypted, but not taken by the transport
        self._owed = 0

    def begin(self, contexts: Contexts, server_name: str | None) -> None:
        """`server_name` is None on the server's side."""
        context = contexts.current()
        self._contexts = contexts
        self._in = ssl.MemoryBIO()
        self._out = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_side=server_name is None, server_hostname=server_name)

    async def shake_hands(self, data: bytes = b"", turn: Callable[[], Awaitable[None]] | None = None) -> None:
        """`data` has been read already. `turn` is awaited before each later step. Raises `HandshakeFailed`, `trio.BrokenResourceError`."""
        total = 0
        while True:
            total += self._in.write(data)
            if total > HANDSHAKE_BYTES_MAX:
                raise HandshakeFailed(f"its TLS handshake has more than {HANDSHAKE_BYTES_MAX} bytes")
            done = self._step()
            if self._out.pending:
                await self.below.send_all(self._out.read())
            if done:
                self._check_trust(HandshakeFailed)
                return
            data = bytes(await self.below.receive_some(RECORD_BYTES))
            if not data:
                raise trio.BrokenResourceError("closed by the peer")
            if turn is not None:
                await turn()

    def _step(self) -> bool:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            with suppress(trio.BrokenResourceError):
                self._host.send_now(self.below, self._out.read())  # the alert tells the peer why
            raise HandshakeFailed(self._explain(error)) from None
        return True

    def _explain(self, error: ssl.SSLError) -> str:
        return explain(error, self._contexts.names, self._tls.server_hostname)

    def _check_trust(self, refusal: type[Exception] = trio.BrokenResourceError) -> None:
        """No data passes in either direction unless the trust file admits the peer."""
        trust = self._contexts.recent_trust()
        if trust is not self._trust and trust is not None:
            if problem := trust.objection(self._tls):
                raise refusal(problem)
            self._trust = trust

    # --- receiving

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        size = CHUNK_BYTES if max_bytes is None else max_bytes
        if size < 1:
            raise ValueError("max_bytes must be at least 1")
        if self._received or self._ended or self._in.pending:
            await trio.lowlevel.checkpoint()
            self._received += self._decrypt(self._in.read())  # records may have come with the end of the handshake
        while not (self._received or self._ended):
            if self._waste > WASTE_BYTES_MAX and self._wasteful is not None:
                async with self._wasteful:
                    await trio.lowlevel.checkpoint()
                self._waste = 0
            data = await self.below.receive_some(min(max(size, RECORD_BYTES), CHUNK_BYTES))
            self._ended = not data
            self._received = self._decrypt(data)
            self._waste = max(0, self._waste + len(data) - len(self._received) * 9 // 8 - FREE_BYTES)  # an eighth for the records' heads
        plain = self._received[:size]
        self._received = self._received[size:]
        return plain

    def _decrypt(self, data: Buffer) -> bytes:
        """The content of all complete records. OpenSSL gets one at a time, or it would work through all empty ones in one call."""
        if self._trust is not None:
            self._check_trust()
        data = self._incomplete + data
        contents = []
        empty_records = 0
        start = 0
        size = len(data)
        while start + HEAD_BYTES <= size and not self._ended:
            sealed_bytes = data[start + 3] << 8 | data[start + 4]
            if sealed_bytes > SEALED_BYTES_MAX:
                raise trio.BrokenResourceError("its TLS data is invalid (a record is too long)")
            if (end := start + HEAD_BYTES + sealed_bytes) > size:
                break
            self._in.write(data[start:end])
            start = end
            try:
                contents.append(self._tls.read(RECORD_BYTES))
                self._ended = not contents[-1]
            except ssl.SSLWantReadError:
                empty_records += 1
                if empty_records > EMPTY_RECORDS_MAX or self._out.pending > REPLY_BYTES_MAX:
                    raise trio.BrokenResourceError(TOO_MANY_KEYS) from None
            except ssl.SSLZeroReturnError:
                self._ended = True
            except ssl.SSLError as error:
                raise trio.BrokenResourceError(self._explain(error)) from None
        self._incomplete = data[start:]
        return b"".join(contents)

    # --- sending

    def send_now(self, data: Buffer) -> int:
        """As `Host.send_now`. The next call must begin with the first byte that was not sent.

        The transport may take a part of a record. Then the last encrypted byte counts as not sent (`_owed`), so the caller comes back.
        """
        done = 0
        size = len(data)
        if self._owed:
            if not size or not self._write(self._unsent):
                return 0
            done = 1
            self._owed = 0
        while done < size:
            chunk = data if not done and size <= CHUNK_BYTES else memoryview(data)[done : done + CHUNK_BYTES]
            done += len(chunk)
            if not self._write(self._encrypt(chunk)):
                self._owed = 1
                return done - 1
        return size

    def _write(self, records: Buffer) -> bool:
        sent = self._host.send_now(self.below, records) if records else 0
        self._unsent = memoryview(records)[sent:] if sent < len(records) else b""
        return not self._unsent

    def _encrypt(self, data: Buffer) -> bytes:
        if len(data) > RECORD_BYTES:
            view = memoryview(data)
            return b"".join([self._encrypt(view[at : at + RECORD_BYTES]) for at in range(0, len(view), RECORD_BYTES)])
        if self._trust is not None:
            self._check_trust()
        try:
            self._tls.write(data)
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(self._explain(error)) from None
        return self._out.read()

    async def send_all(self, data: Buffer) -> None:
        rest = memoryview(data)[self._owed :]
        records = self._unsent
        self._unsent = b""
        self._owed = 0
        if records or not rest:
            await self.below.send_all(records)
        for at in range(0, len(rest), CHUNK_BYTES):
            await self.below.send_all(self._encrypt(rest[at : at + CHUNK_BYTES]))

    async def wait_send_all_might_not_block(self) -> None:
        await self.below.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self.below.aclose()
