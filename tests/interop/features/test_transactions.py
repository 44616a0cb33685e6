"""Transactions with the official Java client and with trmq's, on both kinds of broker; and a store with open ones that changes hands."""

from __future__ import annotations

import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest

import trmq
import trmq.sync
from interop import jvm
from interop.features.paid import started
from support.waiting import wait_until

DISCARDED = "TRANS_CHECK_MAX_TIME_TOPIC"
PATIENT = {"transactionTimeOut": 5000, "transactionCheckInterval": 5000}
"""For a test that counts checks: the broker checks again if a producer has not answered within these times."""
APACHE = pytest.param("apache", marks=pytest.mark.long)


def read(mq: trmq.sync.Client, topic: str) -> dict[str, list[trmq.Received]]:
    found: dict[str, list[trmq.Received]] = {}
    with suppress(trmq.RouteNotFound), mq.reader(topic) as reader:
        while messages := reader.getmany(timeout=0.5):
            for message in messages:
                found.setdefault(message.body.decode().strip(), []).append(message)
    return found


def counts(mq: trmq.sync.Client, topic: str = "Paid") -> dict[str, int]:
    return {body: len(messages) for body, messages in read(mq, topic).items()}


@pytest.mark.parametrize("kind", ["trmq", APACHE])
def test_java_and_python_commit_roll_back_and_answer_checks(kind: str, tmp_path: Path) -> None:
    program = jvm.driver("Transactions", tmp_path)
    bodies, output = ["C", "R", "UC", "UR", "UUC-long", "UC-immune", "UUUUC"], tmp_path / "java.txt"
    with started(kind, tmp_path / "cluster", transactionCheckMax=3, **PATIENT) as (mq, name_server), output.open("w") as file:
        java = subprocess.Popen([*program, name_server, *bodies], stdin=subprocess.PIPE, stdout=file)
        try:
            with mq.producer(group="python_shop", checker=lambda message: message.body == b"checked") as producer:
                for body in "committed", "checked", "refused":
                    with suppress(KeyError), producer.transaction("Paid", body):
                        {"committed": True}[body]
                wait_until(
                    lambda: counts(mq, DISCARDED) and "UC-immune" in counts(mq),
                    "one transaction is discarded, and the immune one is committed",
                    90,
                    pause=0.1,
                )
            mq.admin.resume_transaction(read(mq, DISCARDED)["UUUUC"][0].offset_message_id)
            wait_until(lambda: "UUUUC" in counts(mq), "the last check commits", 60, pause=0.1)
        finally:
            java.kill()
            java.communicate()
        assert counts(mq) == dict.fromkeys(["C", "UC", "UUC-long", "UC-immune", "UUUUC", "committed", "checked"], 1)
        (message,) = read(mq, "Paid")["UC"]
    assert (message.sys_flag & 12, message.tag, message.properties["TRANSACTION_CHECK_TIMES"]) == (8, "tag", "1")
    assert {"TRAN_MSG", "PGROUP", "__transactionId__", "REAL_TOPIC"} - set(message.properties) == {"REAL_TOPIC"}
    lines = output.read_text().splitlines()
    assert [line for line in lines if line.startswith("sent")] == ["sent SEND_OK"] * len(bodies)
    assert sum("immune" in line for line in lines) == 1  # Apache counts the rounds of its wait as checks
    times = {"UC": "1", "UR": "1", "UUC-long": "12", "UUUUC": "1123"}
    checks = [line for line in lines if line.startswith("check") and "immune" not in line]
    assert sorted(checks) == sorted(f"check {body} Paid {number}" for body in times for number in times[body])


@pytest.mark.long
@pytest.mark.parametrize(("writer", "reader"), [("trmq", "apache"), ("apache", "trmq")])
def test_either_broker_continues_with_the_others_open_transactions(writer: str, reader: str, tmp_path: Path) -> None:
    store, asked = tmp_path / "store", list[bytes]()
    with started(writer, tmp_path / "writer", store=store, transactionCheckMax=1000) as (mq, _):
        assert counts(mq) == {}
        with mq.producer(group="shop", checker=lambda message: asked.append(message.body)) as producer:
            for body in "committed", "open", "rolled back", "open too", "committed too":
                with producer.transaction("Paid", body) as transaction:
                    if body.startswith("open"):
                        transaction.leave_open()
                    elif body == "rolled back":
                        transaction.rollback()
            wait_until(lambda: asked.count(b"open") > 1, "the open transaction is checked again", 60, pause=0.1)
    asked.clear()

    def check(message: trmq.Received) -> bool:
        asked.append(message.body)
        return message.body != b"rolled back"  # Apache's broker may have left a copy of it

    with started(reader, tmp_path / "reader", store=store, transactionCheckMax=1000) as (mq, _):
        with mq.producer(group="shop", checker=check, check_topics=["Paid"]):
            wait_until(lambda: len(counts(mq)) == 4, "four transactions are committed", 60, pause=0.1)
            time.sleep(5)  # further checks would come now
        assert (sorted(set(asked) - {b"rolled back"}), set(counts(mq).values())) == ([b"open", b"open too"], {1})
