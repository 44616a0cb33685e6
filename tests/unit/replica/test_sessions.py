"""Both sides of a replication session, with a clock that the test sets."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from trmq.common.record import encode_record
from trmq.config import BrokerConfig
from trmq.replica.master_session import SHOW_TOKEN_S, UNIDENTIFIED_MAX, MasterSession, MasterSessions, SlaveIdentity
from trmq.replica.quorum import Replicas
from trmq.replica.slave_session import Backoff, MasterAddress, SlaveSession
from trmq.replica.tokens import TOKEN_LIFE_S
from trmq.replica.transfer import REPORT, PeerRefused, SlaveEnd, encode_header, encode_report

PEER = ("10.0.0.2", 4000)


class Rig:
    """A log of 1500 zeros in segments of 1024, for a master or for a slave."""

    def __init__(self, **settings: Any) -> None:
        self.now, self.config = 0.0, BrokerConfig(**{"flush_disk_type": "ASYNC_FLUSH"} | settings)
        self.log: Any = SimpleNamespace(min_phy=0, max_phy=1500, segment_size=1024, segments=[0, 1024])
        self.log.checked = SimpleNamespace(run=lambda at, size: memoryview(bytes(size)))
        self.log.blocks = SimpleNamespace(just_written=lambda at, size: None)
        self.dropped: dict[MasterSession, str] = {}
        bits = random.Random(1).getrandbits
        self.master = MasterSessions(self.config, self.log, Replicas(), lambda: self.now, bits, self.dropped.__setitem__, lambda: None)

    def token(self) -> bytes:
        return REPORT.pack(self.master.admit(SlaveIdentity(1, "slave:1", "store"), PEER[0]))

    def connect(self, hello: bytes) -> MasterSession:
        session = self.master.accept(PEER)
        assert self.master.receive(session, hello)
        return session

    def slave(self, token: int | None = -7) -> SlaveSession:
        return SlaveSession(self.config, self.log, MasterAddress(PEER, "master", token), self.log.max_phy, lambda: self.now)


def test_the_master_sends_the_log_by_segments_and_then_heartbeats() -> None:
    session = Rig().connect(encode_report(1000))
    assert [header for header, _ in iter(lambda: session.next_frame(1), None)] == [encode_header(1000, 24), encode_header(1024, 476)]
    assert [session.heartbeat(now) for now in (5.9, 6, 7)] == [b"", encode_header(1500, 0), b""]


def test_a_second_connection_replaces_the_first_whose_reports_no_longer_count() -> None:
    rig = Rig()
    first = rig.connect(rig.token() + encode_report(900))
    rig.connect(rig.token() + encode_report(100))
    assert list(rig.dropped) == [first]
    rig.master.receive(first, encode_report(1500))
    rig.master.close(first)
    assert rig.master.replicas.acks() == [100]


def test_a_report_of_committed_records_is_noted_but_announced_only_at_the_end_of_the_log() -> None:
    rig, announced = Rig(), []
    session, replicas = rig.connect(rig.token() + encode_report(100)), rig.master.replicas
    rig.master.on_ack = lambda: announced.append(session.end.acked)
    for settled, offset in (900, 900), (900, 901), (1500, 1400), (1500, 1500):
        replicas.settled = settled
        rig.master.receive(session, encode_report(offset))
        assert replicas.acks() == [offset]
    assert announced == [901, 1500]


def test_a_token_expires() -> None:
    rig = Rig()
    token, rig.now = rig.token(), TOKEN_LIFE_S + 1
    with pytest.raises(PeerRefused, match="nor a valid token"):
        rig.connect(token + encode_report(0))


def test_unidentified_peers_do_not_keep_a_slave_out() -> None:
    rig = Rig()
    for _ in range(UNIDENTIFIED_MAX):
        rig.master.accept(PEER)
    with pytest.raises(PeerRefused, match="the limit"):
        rig.master.accept(PEER)
    token = rig.token()
    assert rig.master.accept(PEER).deadline == SHOW_TOKEN_S
    with pytest.raises(PeerRefused, match="the limit"):
        rig.connect(encode_report(0))
    assert rig.connect(token + encode_report(0)).broker_id == 1


def test_only_a_whole_token_gives_a_peer_more_time() -> None:
    rig = Rig(ha_token_required=True)
    greeting = rig.token() + encode_report(0)
    session = rig.master.accept(PEER)
    rig.master.receive(session, greeting[:1])
    assert session.deadline == SHOW_TOKEN_S
    rig.master.receive(session, greeting[1:])
    assert session.deadline == session.silence_s > SHOW_TOKEN_S


@pytest.mark.parametrize("addresses", [1, 250])
def test_peers_without_a_token_make_room_before_the_expected_slave_does(addresses) -> None:
    rig, changes = Rig(ha_token_required=True), []
    rig.master.on_members = lambda: changes.append("members")
    token = rig.token()
    slave = rig.master.accept(PEER)
    strangers = [rig.master.accept((f"10.0.1.{port % addresses}", port)) for port in range(300)]
    assert (list(rig.dropped), changes) == (strangers[: 300 - 127], [])
    assert rig.master.receive(slave, token + encode_report(0))


def test_peers_that_need_a_token_do_not_keep_a_trusted_apache_slave_out() -> None:
    rig = Rig(ha_token_required=True, ha_trusted_addresses=PEER[0])
    for port in range(UNIDENTIFIED_MAX):
        rig.master.accept(("10.0.0.9", port))
    rig.connect(encode_report(900))
    assert rig.master.replicas.acks() == [900]


def test_heartbeats_keep_a_stalled_slave_only_for_a_while() -> None:
    rig = Rig()
    session = rig.connect(encode_report(100))
    session.next_frame(0)
    session.heard(60, moved=False)
    assert session.deadline == 80
    with pytest.raises(PeerRefused, match="written nothing"):
        session.heard(61, moved=False)


def test_retention_waits_only_for_a_slave_that_makes_progress() -> None:
    rig = Rig()
    session = rig.connect(encode_report(100))
    assert (rig.master.needed_by_new_slaves(), rig.master.needed_from(), rig.master.needed_from()) == (100, 100, 1500)
    session.next_frame(0)
    assert rig.master.needed_from() == 1024


@pytest.mark.parametrize(("flush", "marked", "reported"), [("ASYNC", 1024, 1500), ("SYNC", 1024, 1100), ("ASYNC", 0, 1100)])
def test_a_slave_reports_an_offset_once_and_repeats_it_as_a_heartbeat(flush: str, marked: int, reported: int) -> None:
    rig = Rig(flush_disk_type=f"{flush}_FLUSH")
    rig.log.min_phy, slave = 1024, rig.slave()
    assert slave.hello(1100, marked) == REPORT.pack(-7) + encode_report(reported)
    assert slave.report(1100, marked) == slave.heartbeat(1100, marked) == b""
    rig.now = 5
    assert slave.heartbeat(1100, marked) == encode_report(reported)


def test_a_record_of_apache_that_looks_torn_is_not_reported() -> None:
    rig = Rig()
    rig.log.max_phy = 1024
    slave, record = rig.slave(token=None), encode_record(b"T", 0, 0, 1024, b"x", bytes(600), 0, 0, 1, bytes(8), 1, bytes(8))
    assert slave.receive(encode_header(1024, len(record)) + record)
    rig.log.max_phy += len(record)
    assert slave.report(0, 0) == encode_report(1024)


def test_the_pause_doubles_until_an_attempt_makes_progress() -> None:
    backoff = Backoff()
    assert [backoff.pause_s(0, log_grew=False) for _ in range(7)] == [0.05, 0.1, 0.2, 0.4, 0.8, 1, 1]
    assert backoff.pause_s(0, log_grew=True) == backoff.pause_s(2, log_grew=False) == 0.05


def test_a_slave_whose_log_ends_before_the_masters_begins_is_refused() -> None:
    rig = Rig()
    rig.log.min_phy = 1024
    with pytest.raises(PeerRefused):
        rig.connect(encode_report(1000))


def test_a_slave_whose_next_segment_has_expired_is_dropped() -> None:
    rig = Rig()
    session = rig.connect(encode_report(1000))
    rig.log.min_phy = 1024
    with pytest.raises(PeerRefused):
        session.next_frame(0)


def test_a_heartbeat_does_not_decide_where_an_empty_slave_begins() -> None:
    empty = SlaveEnd(None, 1024)
    empty.feed(encode_header(1024, 0))
    assert empty.end is None
