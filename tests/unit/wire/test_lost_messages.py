"""Which records of tail files are sent again, and how a tail is cut into them."""

from __future__ import annotations

import pytest

from trmq.common.inner_batch import FLAGS
from trmq.common.record import MAGIC_BLANK, decode_record, encode_record
from trmq.message import CHECK_MAX_TOPIC, HALF_TOPIC, OP_HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC, encode_host, encode_properties
from trmq.wire.batch import encode_batch
from trmq.wire.lost_messages import LostMessages, is_record_of
from trmq.wire.tails import TailReader

HOST = encode_host(("127.0.0.1", 10911))
REAL = {"REAL_TOPIC": "T", "REAL_QID": "0"}


def record(topic: str, offset: int = 0, body: bytes = b"m", retries: int = 0, flags: int = 0, **properties: str) -> bytes:
    encoded = encode_properties({"UNIQ_KEY": "K"} | properties)
    return encode_record(topic.encode(), 0, offset, 0, body, encoded, 0, flags, 1, HOST, 2, HOST, retries)


PLAIN, OTHER = record("T"), record("T", 1, step="2")
HALF, ENDED = record(HALF_TOPIC, **REAL), record(OP_HALF_TOPIC, body=b"0,")
TIMER = record(TIMER_TOPIC, TIMER_OUT_MS="5000", **REAL)
LATER, FIRED = record(TIMER_TOPIC, 1, TIMER_OUT_MS="9000", **REAL), record("T", TIMER_OUT_MS="5000", **REAL)
RECALL = record(TIMER_TOPIC, 1, b"0", TIMER_OUT_MS="5000", TIMER_DEL_UNIQKEY="T+K", **REAL)
RETRY, DEAD = record("%RETRY%g", retries=1, RETRY_TOPIC="T"), record("%DLQ%g", retries=2, RETRY_TOPIC="T")
CASES = {
    "overlapping tails, and one id for two messages": ([[PLAIN], [PLAIN, OTHER]], {0, 2}, 2),
    "equal messages without ids": ([[record("T", 0, UNIQ_KEY=""), record("T", 1, UNIQ_KEY="")]] * 2, {0, 1}, 2),
    "the broker's own": ([[record("rmq_sys_SYNC_BROKER_MEMBER_a"), record("rmq_sys_REVIVE_LOG_C"), record(TIMER_TOPIC)]], set(), 0),
    "delivered": ([[record(SCHEDULE_TOPIC, DELAY="1", **REAL), record("T", DELAY="1", **REAL)]], {1}, 1),
    "recalled in the longer tail": ([[TIMER, RECALL], [TIMER]], {1}, 0),
    "one message for two times": ([[TIMER, LATER, FIRED]], {1, 2}, 2),
    "one message for two levels": ([[record(SCHEDULE_TOPIC, DELAY=level, **REAL) for level in "12"]], {0, 1}, 2),
    "committed": ([[HALF, PLAIN, ENDED], [HALF]], {1}, 1),
    "rolled back": ([[HALF, ENDED], [HALF]], set(), 0),
    "only checked": ([[HALF, record(HALF_TOPIC, 1, TRANSACTION_CHECK_TIMES="1", **REAL), ENDED]], {0}, 1),
    "discarded": ([[HALF, record(CHECK_MAX_TOPIC, **REAL), ENDED]], {0}, 1),
    "a diverged tail ends another half message": ([[HALF], [record(HALF_TOPIC, UNIQ_KEY="L", **REAL), ENDED]], {0}, 1),
    "retries of a lost message": ([[PLAIN, RETRY, DEAD]], {0}, 1),
    "retries of an older message": ([[RETRY, DEAD, record("%RETRY%h", retries=1, RETRY_TOPIC="T")]], {1, 2}, 2),
}


@pytest.mark.parametrize(("tails", "chosen", "count"), CASES.values(), ids=list(CASES))
def test_one_record_stands_for_each_message(tails: list[list[bytes]], chosen: set[int], count: int) -> None:
    lost = LostMessages()
    for tail in tails:
        lost.begin_tail()
        for one in tail:
            lost.take(decode_record(one))
    assert (lost.chosen(), lost.count) == (chosen, count)


def test_a_timer_at_the_master_does_not_stand_for_another_time() -> None:
    lost = FIRED, record(SCHEDULE_TOPIC, DELAY="1", **REAL), LATER, PLAIN
    assert [is_record_of(decode_record(one), decode_record(TIMER), 9000) for one in lost] == [True, False, False, False]


def test_a_delayed_message_is_found_only_with_its_own_level_or_time() -> None:
    lost = decode_record(record(SCHEDULE_TOPIC, DELAY="1", **REAL))
    stored = [record("T", DELAY=level, **REAL) for level in "12"]
    stored += [record(TIMER_TOPIC, TIMER_DELIVER_MS=ms, TIMER_OUT_MS=ms, **REAL) for ms in ("5000", "9000")]
    assert [is_record_of(lost, decode_record(one), 5000) for one in stored] == [True, False, True, False]


@pytest.mark.parametrize("size", [1, 7, 130, 10_000])
def test_a_piece_may_end_inside_a_record_or_the_padding(size: int) -> None:
    batch = record("T", body=encode_batch([(0, b"a", b""), (0, b"b", b"")]), flags=FLAGS, INNER_NUM="2", INNER_BASE="0")
    data, reader = PLAIN + ((300).to_bytes(4) + MAGIC_BLANK.to_bytes(4)).ljust(300, b"x") + batch, TailReader()
    assert [message.body for at in range(0, len(data), size) for _, message in reader.feed(data[at : at + size])] == [b"m", b"a", b"b"]
    assert reader.position == len(data)
