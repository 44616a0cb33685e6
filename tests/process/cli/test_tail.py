"""`trmq store tail` on raw log bytes: records, the padding at a segment's end, and more records."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from process.server import trmq
from trmq.cli.base.output import Output
from trmq.cli.tools.tail import tail_store, undelivered
from trmq.common.record import BLANK_SIZE_MIN, MAGIC_BLANK, encode_record
from trmq.message import COMPRESSED, encode_host, encode_properties

pytestmark = pytest.mark.slow


def record(topic: str, number: int, body: bytes, **more: str) -> bytes:
    properties = encode_properties({"UNIQ_KEY": f"K{number}", "TAGS": "t"} | more)
    host = encode_host(("127.0.0.1", 10911))
    return encode_record(topic.encode(), 1, number, 4096, body, properties, 0, 0, 1_700_000_000_000, host, 1_700_000_000_000, host)


@pytest.fixture
def tail(tmp_path: Path) -> Path:
    blank = (40).to_bytes(4, "big") + MAGIC_BLANK.to_bytes(4, "big")
    path = tmp_path / "tail-4096-5000.log"
    path.write_bytes(record("orders", 0, b"first") + blank.ljust(40, b"\x55") + record("orders", 1, b"\xff\x00") + record("x", 2, b"last"))
    return path


def test_a_tail_is_printed_and_can_be_sent_again(tail: Path) -> None:
    rows = [json.loads(line) for line in trmq("store", "tail", tail, "-o", "jsonl").out.splitlines()]
    assert [(row["topic"], row["message_id"], row["tag"], row["body"]) for row in rows] == [
        ("orders", "K0", "t", "first"),
        ("orders", "K1", "t", "hex:ff00"),
        ("x", "K2", "t", "last"),
    ]
    assert json.loads(trmq("store", "tail", tail, "--topic", "x", "-o", "json").out) == [rows[2]]
    table = trmq("store", "tail", tail)
    assert (table.code, table.err) == (0, "")
    assert [word for word in ("K0", "K1", "K2") if word in table.out] == ["K0", "K1", "K2"]
    nothing = trmq("store", "tail", tail, "--topic", "y")
    assert (nothing.code, nothing.err) == (0, "no message of topic y\n")


def test_what_is_no_tail(tail: Path, tmp_path: Path) -> None:
    assert "is not a file" in trmq("store", "tail", tmp_path).sentence
    for cut in (1, BLANK_SIZE_MIN, 30):
        tail.write_bytes(tail.read_bytes()[:-cut])
        done = trmq("store", "tail", tail)
        assert done.code == 7
        assert f"{tail} at byte " in done.sentence


def test_delayed_messages_stand_under_the_topic_that_they_are_for(tmp_path: Path) -> None:
    path = tmp_path / "tail-4096-5000.log"
    later = {"REAL_TOPIC": "orders", "REAL_QID": "3", "DELAY": "4"}
    path.write_bytes(
        record("SCHEDULE_TOPIC_XXXX", 0, b"delivered", **later)
        + record("SCHEDULE_TOPIC_XXXX", 1, b"later", **later)
        + record("orders", 0, b"delivered", __SHARDINGKEY="o-17", **later)
    )
    rows = [json.loads(line) for line in trmq("store", "tail", path, "--topic", "orders", "-o", "jsonl").out.splitlines()]
    assert [(row["body"], row.get("delay_level"), row["sharding_key"]) for row in rows] == [("later", 4, None), ("delivered", None, "o-17")]


def test_a_delayed_message_is_hidden_only_by_its_own_copy(tmp_path: Path) -> None:
    path = tmp_path / "tail-4096-5000.log"
    retry = {"RETRY_TOPIC": "orders", "REAL_TOPIC": "%RETRY%g"}
    path.write_bytes(
        record("%RETRY%g", 0, b"before", **retry) + record("SCHEDULE_TOPIC_XXXX", 0, b"waits", **retry) + record("%DLQ%h", 0, b"other")
    )
    assert [message.body for message, _ in undelivered(path)] == [b"before", b"waits", b"other"]


def test_a_recall_hides_the_timer_that_it_names_and_no_other(tmp_path):
    path = tmp_path / "tail-4096-5000.log"
    timer = {"REAL_TOPIC": "orders", "TIMER_OUT_MS": "1700000060000"}
    path.write_bytes(
        record("rmq_sys_wheel_timer", 0, b"recalled", **timer)
        + record("rmq_sys_wheel_timer", 1, b"the recall", TIMER_DEL_UNIQKEY="orders+K0", **timer)
        + record("rmq_sys_wheel_timer", 0, b"due later", REAL_TOPIC="orders", TIMER_OUT_MS="1700000090000")
    )
    assert [message.body for message, _ in undelivered(path)] == [b"due later"]


def test_a_body_that_cannot_be_unpacked_hides_no_other(tail: Path, capsys: pytest.CaptureFixture[str]) -> None:
    host = encode_host(("127.0.0.1", 10911))
    tail.write_bytes(encode_record(b"orders", 1, 0, 4096, b"no zlib", b"", 0, COMPRESSED, 1, host, 1, host) + tail.read_bytes())
    assert tail_store(tail, output=Output.jsonl) == 7
    assert len(capsys.readouterr().out.splitlines()) == 3
