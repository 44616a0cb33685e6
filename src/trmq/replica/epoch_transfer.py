"""Both ends of the auto-switch HA protocol. It is the default protocol (`transfer`) with a handshake and with epochs in its frames.

    slave -> master    1 | from last file 2 | learner 2 | broker id 8            handshake
    master -> slave    1 | size 4 | log end 8 | last epoch 4 | (epoch 4 | start 8) for each epoch
    slave -> master    2 | offset 8                                              report
    master -> slave    2 | size 4 | offset 8 | epoch 4 | epoch start 8 | confirm 8 | body

The first field has 4 bytes and names the state. A frame never crosses an epoch. `confirm` is the end of the committed log. A trmq slave
sends its token before the handshake.

Source: ref:ha#4.1, #4.2; `AutoSwitchHAConnection`, `AutoSwitchHAClient`. A split handshake is read correctly (ref:ha#H14).
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from trmq.host import Buffer

from .epochs import EPOCHS_MAX, Epoch, EpochList
from .transfer import REPORT, Handshake, MasterEnd, PeerRefused, SlaveEnd

HANDSHAKE = 1
TRANSFER = 2
HELLO = struct.Struct(">ihhq")
WELCOME = struct.Struct(">iiqi")
ENTRY = struct.Struct(">iq")
EPOCH_REPORT = struct.Struct(">iq")
FRAME = struct.Struct(">iiqiqq")
REPORT_PREFIX = TRANSFER.to_bytes(4, "big")
OTHER_MODE = (
    "it does not speak the replication protocol of automatic failover: give all brokers of the group the same mode "
    "(enableControllerMode, enableDLegerCommitLog)"
)


def encode_hello(hello: Handshake, token: int | None) -> bytes:
    """Encode the slave's handshake, behind its token if it has one."""
    return (b"" if token is None else REPORT.pack(token)) + HELLO.pack(HANDSHAKE, hello.from_last_file, hello.learner, hello.broker_id)


def encode_welcome(epochs: EpochList, log_end: int) -> bytes:
    """Encode the master's answer to the handshake."""
    entries = b"".join(ENTRY.pack(*epoch) for epoch in epochs.entries)
    return WELCOME.pack(HANDSHAKE, len(entries), log_end, epochs.last_number) + entries


def decode_welcome(data: bytes) -> tuple[EpochList, int] | None:
    """The master's epochs and the end of its log, or None while bytes are missing. Raises `PeerRefused`."""
    if len(data) < WELCOME.size:
        return None
    state, size, log_end, _ = WELCOME.unpack_from(data)
    if state != HANDSHAKE or not 0 <= size <= EPOCHS_MAX * ENTRY.size or size % ENTRY.size or len(data) > WELCOME.size + size:
        raise PeerRefused(f"the master was refused by this slave: {OTHER_MODE}")
    if len(data) < WELCOME.size + size:
        return None
    try:
        return EpochList.listed(Epoch(*entry) for entry in ENTRY.iter_unpack(data[WELCOME.size :])), log_end
    except ValueError as error:
        raise PeerRefused(f"the master's list of epochs is wrong: {error}") from None


class EpochMasterEnd(MasterEnd):
    """The master's end. `epochs` does not change while a connection is open. `committed` gives the confirm offset."""

    __slots__ = ("_committed", "_epochs")

    def __init__(self, epochs: EpochList, committed: Callable[[], int], batch_bytes: int) -> None:
        super().__init__(batch_bytes)
        self._epochs = epochs
        self._committed = committed

    def receive(self, data: Buffer, max_phy: int) -> bool:
        """Take bytes from the slave, and return whether they have completed a token, a handshake or a report. Raises `PeerRefused`."""
        if len(data) == EPOCH_REPORT.size and not self._rest and self.handshake is not None:
            state, offset = EPOCH_REPORT.unpack(data)
            if state == TRANSFER:  # the usual case: one whole report
                self._report(offset, max_phy)
                return True
        data = self._rest + bytes(data)
        at = 0
        while size := self._take(data, at, max_phy):
            at += size
        self._rest = data[at:]
        return at > 0

    def _take(self, data: bytes, at: int, max_phy: int) -> int:
        """Handle the token, handshake or report at `at`, and return its size. Returns 0 if it is not complete."""
        left = len(data) - at
        # A token has its highest bit set, which no state has.
        if left >= REPORT.size and self.handshake is None and self.token is None and data[at] & 0x80:
            (self.token,) = REPORT.unpack_from(data, at)
            return REPORT.size
        if left < REPORT.size:
            return 0
        state = int.from_bytes(data[at : at + 4], "big")
        if state == TRANSFER and self.handshake is not None:
            if left < EPOCH_REPORT.size:
                return 0
            self._report(EPOCH_REPORT.unpack_from(data, at)[1], max_phy)
            return EPOCH_REPORT.size
        if state != HANDSHAKE or self.requested is not None:
            raise PeerRefused(OTHER_MODE)
        if left < HELLO.size:
            return 0
        if self.handshake is None:  # Apache's slave repeats it if the answer takes long
            _, from_last_file, learner, broker_id = HELLO.unpack_from(data, at)
            self.handshake = Handshake(broker_id, learner == 1, from_last_file == 1)
            self.reply = encode_welcome(self._epochs, max_phy)
        return HELLO.size

    def next_slice(self, max_phy: int, segment_size: int) -> tuple[int, int] | None:
        """Like `MasterEnd.next_slice`, but the slice does not cross the end of an epoch."""
        return super().next_slice(min(max_phy, self._epochs.end_of(self.next_offset)), segment_size)

    def header(self, offset: int, size: int) -> bytes:
        """Encode the header of a frame with `size` bytes from `offset` on. Size 0 is a heartbeat.

        A heartbeat names the epoch of the last byte. Apache's slave would otherwise keep an empty epoch, and drop the next (ref:ha#H15).
        """
        epoch = self._epochs.at(offset if size or not offset else offset - 1)
        return FRAME.pack(TRANSFER, size, offset, *epoch, self._committed())


class EpochSlaveEnd(SlaveEnd):
    """The slave's end, after the handshake with the master of `epoch`."""

    __slots__ = ("confirm", "epoch")

    def __init__(self, end: int | None, segment_size: int, epoch: int) -> None:
        super().__init__(end, segment_size)
        self.epoch = epoch
        self.confirm = 0
        """The highest confirm offset that the master has sent."""
        self._header_size = FRAME.size
        self._decode_header = self._decode_frame

    def _decode_frame(self, data: Buffer, at: int = 0) -> tuple[int, int]:
        """Decode a frame's header, note its confirm offset, and return the log offset and size of its body. Raises `PeerRefused`."""
        state, size, offset, epoch, _, confirm = FRAME.unpack_from(data, at)
        if state != TRANSFER:
            raise PeerRefused(f"the master was refused by this slave: {OTHER_MODE}")
        if epoch > self.epoch:  # Apache's master keeps its connections when it is elected again
            raise PeerRefused(f"the master has begun epoch {epoch}, so the logs are compared again")
        if confirm > self.confirm:
            self.confirm = confirm
        return offset, size
