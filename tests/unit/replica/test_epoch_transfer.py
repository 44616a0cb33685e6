"""The auto-switch protocol, byte by byte, and the rule for truncating by epochs."""

from __future__ import annotations

import pytest

from trmq.replica.epoch_session import common_end
from trmq.replica.epoch_transfer import EPOCH_REPORT, FRAME, EpochMasterEnd, EpochSlaveEnd, decode_welcome, encode_hello
from trmq.replica.epochs import Epoch, EpochList
from trmq.replica.transfer import Handshake, PeerRefused, encode_report


def epochs(*entries: tuple[int, int]) -> EpochList:
    return EpochList(Epoch(*entry) for entry in entries)


@pytest.mark.parametrize("token", [None, -5])
def test_a_handshake_may_come_in_single_bytes(token: int | None) -> None:
    end = EpochMasterEnd(epochs((1, 0), (3, 100)), lambda: 70, 1000)
    for byte in encode_hello(Handshake(7, learner=True), token) + EPOCH_REPORT.pack(2, 40):
        end.receive(bytes([byte]), 150)
    assert (end.token, end.handshake, end.acked) == (token, Handshake(7, learner=True), 40)
    assert decode_welcome(end.reply[:-1]) is None
    listed, log_end = decode_welcome(end.reply) or (epochs(), 0)
    assert (listed.entries, log_end) == ([(1, 0), (3, 100)], 150)


def test_a_frame_stays_in_its_epoch_and_a_heartbeat_names_no_empty_one() -> None:
    end = EpochMasterEnd(epochs((1, 0), (3, 100)), lambda: 70, 1000)
    end.next_offset = 40
    assert [end.next_slice(150, 1024), end.next_slice(150, 1024)] == [(40, 60), (100, 50)]
    assert FRAME.unpack(end.header(100, 50)) == (2, 50, 100, 3, 100, 70)
    assert FRAME.unpack(end.header(100, 0)) == (2, 0, 100, 1, 0, 70)


@pytest.mark.parametrize("first", [encode_report(0), EPOCH_REPORT.pack(2, 0)], ids=["manual slave", "no handshake"])
def test_a_peer_of_another_mode_is_refused(first: bytes) -> None:
    with pytest.raises(PeerRefused, match="same mode"):
        EpochMasterEnd(epochs((1, 0)), lambda: 0, 1000).receive(first, 150)


def test_a_slave_takes_no_frame_of_a_later_epoch() -> None:
    end = EpochSlaveEnd(100, 1024, epoch=3)
    end.feed(FRAME.pack(2, 0, 100, 3, 100, 70))
    assert end.confirm == 70
    with pytest.raises(PeerRefused, match="epoch 4"):
        end.feed(FRAME.pack(2, 0, 100, 4, 100, 100))


@pytest.mark.parametrize(
    ("mine", "theirs", "expected"),
    [
        ([(1, 0)], [(1, 0), (2, 80)], 80),
        ([(1, 0), (2, 50)], [(1, 0), (3, 70)], 50),
        ([(1, 0), (2, 150)], [(1, 0), (3, 180)], 100),  # the slave knows an epoch that it has not reached
        ([(1, 30)], [(2, 30)], 30),  # no record of the first master was committed
        ([(1, 100)], [(1, 100)], None),  # the whole log is from before the first election
    ],
)
def test_a_slave_keeps_what_its_epochs_share_with_the_masters(mine: list, theirs: list, expected: int | None) -> None:
    assert common_end(epochs(*mine), 100, epochs(*theirs), 200) == expected
