"""`TlsStream`: TLS on a stream of any host. In this file a *record* is a TLS record, not an entry of the commit log.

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
"""The most records without content in one read, such as key updates and session tickets. A read full of key updates would take 35 ms."""
TOO_MANY_KEYS = "it asks for a new TLS handshake or key again and again"
CHUNK_BYTES = 64 * 1024
"""The size of one read or write. It limits the memory that no budget counts, and the time for a flood of tiny records."""
HANDSHAKE_BYTES_MAX = 64 * 1024
REPLY_BYTES_MAX = 1024
"""The limit for OpenSSL's unsent answers to requests for a new handshake or key. They stay in memory until the next write, which may never
come."""

# *Waste* is received bytes that give no decrypted content, beyond `FREE_BYTES` in each read. It costs time, and no reader sees it.
# A stream with more than `WASTE_BYTES_MAX` of waste must wait for its turn before it reads again.
WASTE_BYTES_MAX = 2 * RECORD_BYTES
FREE_BYTES = 256


class HandshakeFailed(OSError):
    """A TLS handshake has failed. The text says why, and what helps."""


class TlsStream(trio.abc.Stream):
    """A stream that encrypts and decrypts the bytes of the stream `below`. Call `begin` and `shake_hands` first.

    `aclose` sends no close_notify: each frame of the protocol above has a length, so a reader notices a cut.

    Streams with much waste take turns by the shared lock `wasteful`: one of them reads in each round of the event loop.
    """

    _tls: ssl.SSLObject
    _contexts: Contexts
    _trust: Trust | None = None
    """The last version of the trust file that has admitted the peer. None before the handshake, and without a trust file."""

    def __init__(self, host: Host, below: trio.abc.Stream, wasteful: trio.Lock | None = None) -> None:
        self.below = below
        self._host = host
        self._wasteful = wasteful
        self._waste = 0
        self._incomplete = b""  # the beginning of the next record
        self._content = b""  # decrypted, but not taken yet
        self.has_ended = False
        """The peer sends no more."""
        self.must_wait = False
        """The peer has sent much waste. The next read must await `wait_for_turn` first."""
        self._unsent: Buffer = b""  # encrypted, but not taken by the transport
        self._owed = 0  # 1 while `send_now` has reported an encrypted byte as not sent

    def begin(self, contexts: Contexts, server_name: str | None) -> None:
        """Create the TLS state from the current context, without any traffic. `server_name` is None on the server's side."""
        context = contexts.current()
        self._contexts = contexts
        self._in = ssl.MemoryBIO()
        self._out = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_side=server_name is None, server_hostname=server_name)

    async def shake_hands(self, data: bytes = b"", turn: Callable[[], Awaitable[None]] | None = None) -> None:
        """Do the TLS handshake, and check the peer against the trust file.

        `data` has the peer's first bytes, if the caller has read them already. `turn` is awaited after each read, so that the caller can
        limit the work for handshakes. Raises `HandshakeFailed` or `trio.BrokenResourceError`.
        """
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
        """Advance the handshake with the bytes that have arrived. Returns whether it is complete. Raises `HandshakeFailed`."""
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
        """Raise `refusal` unless the trust file admits the peer. Each version of the file is checked once.

        Sending and receiving both call this, so no data passes after the peer's certificate is revoked.
        """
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
        if self.has_content or self.has_ended or self._in.pending:
            await trio.lowlevel.checkpoint()
            self._content += self._decrypt(self.early_records())
        while not (self._content or self.has_ended):
            if self.must_wait:
                await self.wait_for_turn()
            self.feed(await self.below.receive_some(self.read_size(size)))
        return self.take(size)

    def early_records(self) -> bytes:
        """Take out the encrypted bytes that have come with the end of the handshake."""
        return self._in.read()

    def read_size(self, wanted: int) -> int:
        """How many bytes to read from the transport for `wanted` bytes of content. A shorter read than one record often completes none."""
        return max(min(wanted - len(self._incomplete), CHUNK_BYTES), RECORD_BYTES)

    def feed(self, data: Buffer) -> None:
        """Decrypt one read of the transport, and keep its content for `take`. Raises `trio.BrokenResourceError`.

        Empty `data` means that the transport has ended.
        """
        if not data:
            self.has_ended = True
        content = self._decrypt(data)
        self._content += content
        waste = self._waste + len(data) - len(content) * 9 // 8 - FREE_BYTES  # an eighth for the records' heads
        self._waste = max(0, waste)
        self.must_wait = waste > WASTE_BYTES_MAX

    @property
    def has_content(self) -> bool:
        return bool(self._content)

    def take(self, size: int) -> bytes:
        """Take out at most `size` decrypted bytes."""
        content = self._content
        self._content = content[size:]
        return content[:size]

    async def wait_for_turn(self) -> None:
        """With `must_wait`, wait until this stream may read again. Many streams that are flooded must not fill the event loop's time."""
        if not self.must_wait:
            return
        if self._wasteful is not None:
            async with self._wasteful:
                await trio.lowlevel.checkpoint()
        self._waste = 0
        self.must_wait = False

    def _decrypt(self, data: Buffer) -> bytes:
        """Return the content of the records that `data` completes, and keep the incomplete rest. Raises `trio.BrokenResourceError`.

        OpenSSL gets one record at a time. Otherwise it would work through all the empty ones in one call.
        """
        if self._trust is not None:
            self._check_trust()
        data = self._incomplete + data
        contents = []
        empty_records = 0
        start = 0
        size = len(data)
        while start + HEAD_BYTES <= size and not self.has_ended:
            sealed_bytes = data[start + 3] << 8 | data[start + 4]
            if sealed_bytes > SEALED_BYTES_MAX:
                raise trio.BrokenResourceError("its TLS data is invalid (a record is too long)")
            if (end := start + HEAD_BYTES + sealed_bytes) > size:
                break
            self._in.write(data[start:end])
            start = end
            try:
                contents.append(self._tls.read(RECORD_BYTES))
                self.has_ended = not contents[-1]
            except ssl.SSLWantReadError:
                empty_records += 1
                if empty_records > EMPTY_RECORDS_MAX or self._out.pending > REPLY_BYTES_MAX:
                    raise trio.BrokenResourceError(TOO_MANY_KEYS) from None
            except ssl.SSLZeroReturnError:
                self.has_ended = True
            except ssl.SSLError as error:
                raise trio.BrokenResourceError(self._explain(error)) from None
        self._incomplete = data[start:]
        return b"".join(contents)

    # --- sending

    def send_now(self, data: Buffer) -> int:
        """Send without waiting, like `Host.send_now`, and return how many bytes of `data` count as sent.

        The next call must begin with the first byte that was not sent.

        The transport may take only a part of the encrypted bytes. The rest stays in `_unsent`. The last byte that was encrypted is then
        reported as not sent (`_owed`), so that the caller calls again. That call sends the rest, and skips that byte.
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
            if not self._write(self.encrypt(chunk)):
                self._owed = 1
                return done - 1
        return size

    def _write(self, records: Buffer) -> bool:
        """Give encrypted bytes to the transport, and keep in `_unsent` what it does not take. Returns whether it took all."""
        sent = self._host.send_now(self.below, records) if records else 0
        self._unsent = memoryview(records)[sent:] if sent < len(records) else b""
        return not self._unsent

    def encrypt(self, data: Buffer) -> bytes:
        """Return the records for `data`. The caller must send them in order. Raises `trio.BrokenResourceError`."""
        if len(data) > RECORD_BYTES:
            view = memoryview(data)
            return b"".join([self.encrypt(view[at : at + RECORD_BYTES]) for at in range(0, len(view), RECORD_BYTES)])
        if self._trust is not None:
            self._check_trust()
        try:
            self._tls.write(data)
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(self._explain(error)) from None
        return self._out.read()

    async def send_all(self, data: Buffer) -> None:
        # After an incomplete `send_now`, the first byte of `data` is already encrypted in `_unsent`.
        rest = memoryview(data)[self._owed :]
        records = self._unsent
        self._unsent = b""
        self._owed = 0
        if records or not rest:
            await self.below.send_all(records)
        for at in range(0, len(rest), CHUNK_BYTES):
            await self.below.send_all(self.encrypt(rest[at : at + CHUNK_BYTES]))

    async def wait_send_all_might_not_block(self) -> None:
        await self.below.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self.below.aclose()
