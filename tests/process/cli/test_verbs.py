"""Every command against one running process, as a person and as a program would use it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from process.server import CLEAN_ENV, Finished, Server, trmq
from support.waiting import PROMPTLY_S, wait_until
from trmq.common.installation import VERSION
from trmq.sync import connect

pytestmark = pytest.mark.slow

SMALL_INDEX = {"maxHashSlotNum": 1_000, "maxIndexNum": 4_000}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server(tmp_path_factory.mktemp("cli"), "--broker-name", "b", mappedFileSizeCommitLog=16 << 20, **SMALL_INDEX).start()
    yield server
    assert server.end() == 0
    assert server.errors() == ""
    assert trmq("store", "check", server.store).code == 0


def wait_for_route(server: Server, topic: object) -> None:
    """A send or a heartbeat creates its topic before the name server knows it."""
    with connect(server.name_server) as mq:
        wait_until(lambda: topic in mq.admin.topics(), f"topic {topic} has a route", PROMPTLY_S, despite=())


def cli(server: Server, *words: object, stdin: bytes = b"") -> Finished:
    """After a `produce` that succeeds, the next command finds the topic."""
    done = trmq(*words, stdin=stdin, env={"NAMESRV_ADDR": server.name_server})
    if words[0] == "produce" and done.code == 0:
        wait_for_route(server, words[1])
    return done


def rows(server: Server, *words: object, stdin: bytes = b"") -> Any:
    done = cli(server, *words, "-o", "json", stdin=stdin)
    assert (done.code, done.err) == (0, "")
    return json.loads(done.out)


def lines(done: Finished) -> list[Any]:
    assert done.code == 0, done.err
    return [json.loads(line) for line in done.out.splitlines()]


# ------------------------------------------------------------------------------------------------------------------------ topics


def topics(server: Server, *words: str) -> list[str]:
    return [row["topic"] for row in rows(server, "topic", "list", *words)]


def test_the_largest_topic_comes_first_and_a_read_only_broker_shows(server: Server) -> None:
    assert cli(server, "produce", "many", stdin=b"x\n" * 5).code == cli(server, "produce", "wide", stdin=b"x" * 4_000).code == 0
    order = {by: [name for name in topics(server, "--sort", by) if name in ("many", "wide")] for by in ("messages", "bytes")}
    assert order == {"messages": ["many", "wide"], "bytes": ["wide", "many"]}
    totals = json.loads(cli(server, "topic", "show", "wide", "--totals", "-o", "json").out)
    assert (totals["messages"], totals["bytes"] // 1_000) == (1, 4)
    for permission, read_only in ((4, True), (6, False)):
        assert cli(server, "config", "set", f"brokerPermission={permission}").code == 0
        assert ["read-only" in cli(server, *words).out for words in (("ha", "status"), ("cluster", "list"))] == [read_only] * 2


def test_the_life_of_a_topic(server: Server) -> None:
    assert cli(server, "topic", "create", "life", "--queues", 3).code == 0
    assert "life" in topics(server)
    assert "TBW102" not in topics(server)
    assert "TBW102" in topics(server, "--all")
    shown = rows(server, "topic", "show", "life")
    assert [(row["broker"], row["queue"], row["messages"]) for row in shown] == [("b", 0, 0), ("b", 1, 0), ("b", 2, 0)]
    assert cli(server, "produce", "life", stdin=b"one\ntwo\n").code == 0
    assert sum(row["messages"] for row in rows(server, "topic", "show", "life")) == 2
    table = cli(server, "topic", "show", "life").out
    assert "life" in table
    assert "newest" in table
    assert cli(server, "topic", "create", "life", "--queues", 5).out == "topic life changed from 3 to 5 queues on each broker\n"
    hidden = cli(server, "topic", "create", "life", "--queues", 1)
    assert (hidden.code, "of its messages: add --yes" in hidden.sentence) == (2, True)
    assert cli(server, "topic", "delete", "life").sentence == "trmq: deleting topic life loses its messages; add --yes to do it"
    assert cli(server, "topic", "delete", "no_such_topic").code == 1
    assert len(rows(server, "topic", "show", "life")) == 5
    assert cli(server, "topic", "delete", "life", "--yes").code == 0
    assert "life" not in topics(server)
    gone = cli(server, "topic", "show", "life")
    assert gone.code == 1
    assert "life" in gone.sentence


@pytest.mark.parametrize("name", ["a b", "a/b", "", "x" * 128])
def test_an_illegal_topic(server: Server, name: str) -> None:
    for words in (["topic", "create", name], ["produce", name]):
        done = cli(server, *words, stdin=b"x\n")
        assert done.code in (1, 2)
        assert "topic" in done.sentence


# --------------------------------------------------------------------------------------------------------------- produce, consume

BODIES = [b"plain", "größer".encode(), b"\x00\xff\xfe binary", b"hex:6869", b"  spaces  ", b'{"json": true}', b"x" * 10_000]


def test_text_there_and_back(server: Server) -> None:
    sent = cli(server, "produce", "text", "--tag", "t1", "--key", "k1", stdin=b"one\ntwo\r\nthree")
    assert sent.code == 0
    assert len(sent.out.splitlines()) == 3
    assert sent.err == "3 messages sent to text\n"
    got = cli(server, "consume", "text", "--from", "first", "--count", 3, "--timeout", 20)
    assert (got.code, sorted(got.out.split()), got.err) == (0, ["one", "three", "two"], "")


def test_a_priority_topic_is_popped_from_the_highest_priority(server: Server) -> None:
    assert cli(server, "topic", "create", "urgent", "--queues", 4, "--priority").code == 0
    source = "\n".join(json.dumps({"body": str(priority), "priority": priority}) for priority in (1, 3, 0, 2))
    assert cli(server, "produce", "urgent", "--jsonl", stdin=source.encode()).code == 0
    got = cli(server, "consume", "urgent", "--pop", "--from", "first", "--count", 4, "--timeout", 20)
    assert (got.code, got.out.split(), got.err) == (0, ["3", "2", "1", "0"], "")


def test_produce_sends_timer_messages(server: Server) -> None:
    source = b'{"body": "tomorrow"}\n{"body": "soon", "delay": 0.2}\n{"body": "past", "deliver_at": "2001-01-31T08:00:00+08:00"}\n'
    places = lines(cli(server, "produce", "later", "--delay", 86_400, "--jsonl", "-o", "jsonl", stdin=source))
    assert sorted("recall_handle" in place for place in places) == [False, True, True]
    got = cli(server, "consume", "later", "--from", "first", "--count", 2, "--timeout", 20)
    assert sorted(got.out.split()) == ["past", "soon"]
    assert "is not a time" in cli(server, "produce", "later", "--deliver-at", "noon", stdin=b"x").err


def test_jsonl_there_and_back_with_any_bytes(server: Server) -> None:
    """`produce --jsonl` reads the output of `consume -o jsonl`, and the copy equals the original."""

    def line(number: int, body: bytes) -> str:
        try:
            text = body.decode()
            text = "hex:" + body.hex() if text.startswith("hex:") else text
        except UnicodeDecodeError:
            text = "hex:" + body.hex()
        return json.dumps({"body": text, "tag": f"tag{number}", "keys": [f"a{number}", "b"], "properties": {"who": f"me {number}"}})

    source = "\n".join(line(number, body) for number, body in enumerate(BODIES)).encode()
    places = lines(cli(server, "produce", "original", "--jsonl", "-o", "jsonl", stdin=source))
    assert [set(place) for place in places] == [{"message_id", "broker", "queue", "offset"}] * len(BODIES)
    first = cli(server, "consume", "original", "--peek", "-o", "jsonl")
    assert cli(server, "produce", "copy", "--jsonl", "--quiet", stdin=first.out.encode()).out == ""
    second = cli(server, "consume", "copy", "--peek", "-o", "jsonl")

    def essence(done: Finished) -> list[Any]:
        return sorted((row["tag"], row["keys"], row["properties"]["who"], row["body"]) for row in lines(done))

    assert essence(first) == essence(second)
    bodies = [bytes.fromhex(body[4:]) if body.startswith("hex:") else body.encode() for *_, body in essence(first)]
    assert bodies == BODIES


def test_consume_acknowledges_and_peek_does_not(server: Server) -> None:
    cli(server, "produce", "acks", stdin=b"\n".join(b"%d" % n for n in range(20)))
    for _ in range(2):
        assert len(cli(server, "consume", "acks", "--peek").out.split()) == 20
    assert len(cli(server, "consume", "acks", "--peek", "--count", 7).out.split()) == 7
    options = ["--group", "acks", "--from", "first", "--timeout", 3]
    some = cli(server, "consume", "acks", *options, "--count", 5)
    rest = cli(server, "consume", "acks", *options, "--count", 15)
    assert sorted(map(int, (some.out + rest.out).split())) == list(range(20)), "each once: what was printed was acknowledged"


def test_consume_stops_when_nothing_comes(server: Server) -> None:
    assert cli(server, "topic", "create", "silent").code == 0
    done = cli(server, "consume", "silent", "--timeout", 1)
    assert (done.code, done.out, done.err) == (0, "", "")


def test_consume_by_tag(server: Server) -> None:
    for tag in ("red", "green", "blue"):
        assert cli(server, "produce", "tags", "--tag", tag, "--quiet", stdin=tag.encode()).code == 0
    done = cli(server, "consume", "tags", "--peek", "--filter", "red || blue")
    assert sorted(done.out.split()) == ["blue", "red"]
    by_sql = ("consume", "tags", "--peek", "--sql", "TAGS ENDSWITH 'd'")
    assert "enablePropertyFilter=true" in cli(server, *by_sql).err
    assert "exclude each other" in cli(server, *by_sql, "--filter", "red").err


def test_the_trace_of_a_message(server: Server) -> None:
    where = ("--trace-topic", "traces")
    assert "traceTopicEnable" in cli(server, "message", "trace", "k", *where).err
    assert cli(server, "topic", "create", "traces").code == 0
    with connect(server.name_server, message_trace="traces") as mq, mq.producer(group="shop") as producer:
        sent = producer.send("traced", "x", keys="k")
    assert all(word in cli(server, "message", "trace", "k", *where).out for word in ("Pub", "shop", sent.message_id))
    assert json.loads(cli(server, "message", "trace", sent.message_id, *where, "-o", "json").out)[0]["topic"] == "traced"
    assert cli(server, "message", "trace", "other", *where).code == 1


@pytest.mark.parametrize(
    ("stdin", "words"),
    [
        (b"not json\n", "line 1 is not JSON"),
        (b'{"body":"ok"}\n[1]\n', "line 2 must be a JSON object"),
        (b'{"tag":"t"}\n', "line 1 must be"),
        (b'{"body":"x","colour":"red"}\n', "line 1 must be"),
        (b'{"body":""}\n', "line 1"),
        (b'{"body":"x","delay_level":99}\n', "line 1"),
        (b'{"body":"hex:zz"}\n', "line 1"),
        (b'{"body":7}\n', "line 1"),
        (b'{"body":"x","properties":7}\n', "line 1"),
        (b'{"body":"x","keys":7}\n', "line 1"),
        (b'{"body":"x","tag":7}\n', "line 1"),
    ],
)
def test_a_line_that_is_no_message(server: Server, stdin: bytes, words: str) -> None:
    done = cli(server, "produce", "lines", "--jsonl", "--quiet", stdin=stdin)
    assert done.code == 2
    assert words in done.sentence


def test_what_stands_before_a_line_that_is_no_message_is_sent_and_told(server: Server) -> None:
    done = cli(server, "produce", "before", stdin=b"1\n\n2\n3\n" + b"x" * (5 << 20) + b"\n6\n")
    assert (done.code, len(done.out.splitlines())) == (2, 3)
    assert "3 messages sent to before\ntrmq: line 5: " in done.err


def test_ctrl_c_ends_consume_cleanly(server: Server) -> None:
    assert cli(server, "produce", "forever", "--quiet", stdin=b"first").code == 0
    command = [sys.executable, "-m", "trmq", "consume", "forever", "--group", "ctrlc", "--from", "first", "-n", server.name_server]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=CLEAN_ENV, start_new_session=True)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"first\n"
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=20)
        assert (process.returncode, out, err) == (130, b"", b"")
    finally:
        process.kill()
        process.communicate()
    shown = rows(server, "group", "show", "ctrlc")
    assert sum(row["lag"] for row in shown if row["topic"] == "forever") == 0, "what was printed was committed"


@pytest.mark.parametrize("words", [["produce", "interrupted"], ["bench", "send"]], ids=" ".join)
def test_ctrl_c_ends_every_verb(server: Server, words: list[str]) -> None:
    """This includes a command that waits for standard input."""
    command = [sys.executable, "-m", "trmq", *words, "-n", server.name_server]
    pipe = subprocess.PIPE
    process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=CLEAN_ENV, start_new_session=True)
    try:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(b"a line\n")
        process.stdin.flush()
        if words[0] == "produce":
            assert process.stdout.readline()
        else:
            wait_until(lambda: "bench_send" in topics(server), "the bench has begun")
        process.send_signal(signal.SIGINT)
        assert (process.wait(10), process.stdout.read(), process.stderr and process.stderr.read()) == (130, b"", b"")
    finally:
        process.kill()
        process.communicate()


def test_a_closed_pipe_is_no_error(server: Server) -> None:
    cli(server, "produce", "pipe", "--quiet", stdin=b"\n".join([b"y" * 1000] * 500))
    command = f"{sys.executable} -m trmq consume pipe --peek -n {server.name_server} | head -n 1"
    done = subprocess.run(["bash", "-o", "pipefail", "-c", command], capture_output=True, env=CLEAN_ENV, timeout=60)
    assert (done.stderr, done.returncode) == (b"", 0)


def test_a_producer_whose_output_nobody_reads_fails_and_tells_what_was_sent(server: Server) -> None:
    command = f"seq 100000 | {sys.executable} -m trmq produce unread -n {server.name_server} | head -n 1"
    done = subprocess.run(["bash", "-c", command + "; exit ${PIPESTATUS[1]}"], capture_output=True, text=True, env=CLEAN_ENV, timeout=60)
    wait_for_route(server, "unread")
    stored = sum(row["messages"] for row in rows(server, "topic", "show", "unread"))
    assert done.returncode == 1, f"only {stored} lines are stored"
    assert f"; {stored} lines were sent to unread; not sent: " in done.stderr
    assert "perhaps" not in done.stderr


def test_a_consumer_whose_output_nobody_reads_takes_nothing_more(server: Server) -> None:
    """`| head` ends it at once, also while it waits; no message is sent back as failed, and the next consumer gets the rest."""
    cli(server, "produce", "headed", "--quiet", stdin=b"first\nsecond\n")
    consume = ["consume", "headed", "--group", "headed", "--from", "first"]
    command = f"{sys.executable} -m trmq {' '.join(consume)} -n {server.name_server} | head -n 2"
    done = subprocess.run(["bash", "-o", "pipefail", "-c", command], capture_output=True, env=CLEAN_ENV, timeout=60)
    assert (sorted(done.stdout.split()), done.stderr, done.returncode) == ([b"first", b"second"], b"", 0)
    cli(server, "produce", "headed", "--quiet", stdin=b"third\n")
    assert cli(server, *consume, "--count", 1, "--timeout", 30).out == "third\n"
    wait_for_route(server, "%RETRY%headed")
    assert [row["messages"] for row in rows(server, "topic", "show", "%RETRY%headed")] == [0]


# ---------------------------------------------------------------------------------------------------------------------- messages


def test_messages_by_id_and_key(server: Server) -> None:
    (place,) = lines(cli(server, "produce", "found", "--key", "k7", "--tag", "t", "-o", "jsonl", stdin="grün".encode()))
    by_key = wait_until(lambda: rows(server, "message", "query", "found", "k7"), "the index has the key")
    assert [(row["body"], row["tag"], row["keys"]) for row in by_key] == [("grün", "t", ["k7"])]
    unique = rows(server, "message", "get", place["message_id"], "--topic", "found")
    assert unique["body"] == "grün"
    assert rows(server, "message", "get", unique["offset_message_id"])["message_id"] == place["message_id"]
    table = cli(server, "message", "query", "found", "k7").out
    assert "grün" in table
    assert cli(server, "message", "query", "found", "nobody").code == 1
    for words in (["get", place["message_id"][:-4] + "0000", "--topic", "found"], ["query", "no_such_topic", "k"]):
        done = cli(server, "message", *words)
        assert done.code == 1
        assert "no" in done.sentence
    done = cli(server, "message", "get", "00" * 16)
    assert (done.code, "--topic" in done.sentence) == (2, True)
    assert done.sentence


# ------------------------------------------------------------------------------------------------------------------------ groups


def test_the_life_of_a_group(server: Server) -> None:
    assert cli(server, "group", "create", "team", "--retries", 3).code == 0
    assert [row["retries"] for row in rows(server, "group", "list") if row["group"] == "team"] == [3]
    cli(server, "produce", "work", "--quiet", stdin=b"\n".join(b"%d" % n for n in range(10)))
    cli(server, "consume", "work", "--group", "team", "--from", "first", "--count", 10, "--timeout", 10)
    shown = rows(server, "group", "show", "team")
    assert sum(row["consumer_offset"] for row in shown if row["topic"] == "work") == 10
    assert sum(row["lag"] for row in shown) == 0
    moved = rows(server, "group", "reset", "team", "work", "earliest", "--yes")
    assert {row["offset"] for row in moved} == {0}
    assert sum(row["lag"] for row in rows(server, "group", "show", "team") if row["topic"] == "work") == 10
    assert "work" in cli(server, "group", "show", "team").out
    assert cli(server, "group", "delete", "team", "--yes").code == 0
    assert "team" not in [row["group"] for row in rows(server, "group", "list")]


# ----------------------------------------------------------------------------------------------------------------- cluster, bench


def test_cluster_list(server: Server) -> None:
    (row,) = rows(server, "cluster", "list")
    assert (row["cluster"], row["broker"], row["id"], row["state"]) == ("DefaultCluster", "b", 0, "up")
    assert row["address"] == f"127.0.0.1:{server.port}"
    assert (row["release"], row["version"]) == (f"trmq {VERSION}", "V5_5_1")
    table = cli(server, "cluster", "list").out
    assert ("127.0.0.1" in table, f"trmq {VERSION}" in table, "V5_5_1" in table) == (True, True, False)


KEYS = {"scenario", "topic", "seconds", "messages", "per_s", "p50_us", "p99_us", "p999_us", "max_us", "failed", "errors"}


@pytest.mark.parametrize("scenario", ["send", "batch", "oneway", "consume", "e2e"])
def test_bench(server: Server, scenario: str) -> None:
    options = ["--seconds", 0.5, "--warm", 0.2, "--concurrency", 8, "--size", 100, "--count", 2_000]
    if scenario == "e2e":
        options += ["--rate", 200]
    found = rows(server, "bench", scenario, *options)
    assert found.keys() >= KEYS
    assert found["messages"] > 0
    assert found["failed"] == 0
    assert 0 < found["p50_us"] <= found["p99_us"] <= found["p999_us"] <= found["max_us"]
    if scenario == "consume":
        assert found["messages"] == 2_000


def test_bench_waits_for_a_response_that_takes_longer_than_its_window(server: Server) -> None:
    assert rows(server, "bench", "batch", "--seconds", "0.000001", "--warm", 0, "--concurrency", 1)["messages"] > 0


@pytest.mark.parametrize("scenario", ["send", "batch"])
def test_bench_repeats_no_key_and_no_property(server: Server, scenario: str) -> None:
    topic = f"ordinary_{scenario}"
    rows(server, "bench", scenario, "--topic", topic, "--seconds", 0.3, "--warm", 0, "--size", 10, "--properties", 2, "--chinese")
    with connect(server.name_server) as mq, mq.reader(topic) as reader:
        found = reader.getmany(timeout=20)
        if len(found) == 1:  # the other queues' pulls are still on their way
            found += reader.getmany(timeout=20)
    assert len(found) > 1
    assert {message.tag for message in found} <= {"已创建", "已支付", "已发货", "已完成"}
    values = [value for message in found for value in (*message.keys, message.properties["trace"], message.properties["field1"])]
    assert len(set(values)) == 3 * len(found)


# ------------------------------------------------------------------------------------------------------------------------- store


def test_store_check(server: Server, tmp_path: Any) -> None:
    """Uses its own store: intact, in use, damaged, and missing."""
    own = Server(tmp_path, mappedFileSizeCommitLog=65536, **SMALL_INDEX).start()
    for n in range(50):
        assert own.put(b"%d " % n + b"z" * 2000, n % 2, f"KEYS\x01k{n}\x02").code == 0
    used = json.loads(trmq("store", "check", own.store, "-o", "json").out)
    assert used["ok"]
    assert {finding["severity"] for finding in used["findings"]} <= {"info"}
    assert own.end() == 0
    before = {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in sorted(own.store.rglob("*"))}

    sound = trmq("store", "check", own.store, "-o", "json")
    assert (sound.code, sound.err) == (0, "")
    facts = json.loads(sound.out)["facts"]
    assert (facts["records"], facts["units"], facts["clean"], facts["errors"]) == (50, 50, True, 0)
    assert facts["records_with_checksum"] == 50
    assert facts["keys_checked"] == 100
    table = trmq("store", "check", own.store)
    assert table.code == 0
    assert "The data directory is intact." in table.out
    assert {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in sorted(own.store.rglob("*"))} == before

    segment = sorted((own.store / "commitlog").iterdir())[0]
    whole = segment.read_bytes()
    for at, kind in ((500, "body-crc"), (2_120, "record-checksum"), (30, "physical-offset"), (5, "bad-record")):
        segment.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        done = trmq("store", "check", own.store, "-o", "jsonl")
        assert (done.code, done.err) == (7, ""), kind
        *findings, summary = [json.loads(line) for line in done.out.splitlines()]
        assert kind in {finding["kind"] for finding in findings if finding["file"] == f"commitlog/{segment.name}"}
        assert not summary["ok"]
    table = trmq("store", "check", own.store)
    assert table.code == 7
    assert "The data directory is DAMAGED" in table.out
    segment.write_bytes(whole)
    os.truncate(segment, 30_000)
    assert trmq("store", "check", own.store).code == 7
    for folder, words in ((own.store / "commitlog", "is a commit log"), (tmp_path, "did you mean"), (segment, "is a file")):
        done = trmq("store", "check", folder)
        assert done.code == 2
        assert words in done.sentence


def test_a_change_of_a_group_keeps_what_it_does_not_name(server: Server) -> None:
    assert cli(server, "group", "create", "kept", "--retries", 3).code == 0
    for switch in ("--no-enabled", "--enabled"):
        assert cli(server, "group", "create", "kept", switch).code == 0
    assert [row["retries"] for row in rows(server, "group", "list") if row["group"] == "kept"] == [3]


def test_consume_goes_on_at_the_offsets_of_the_former_default_group(server: Server) -> None:
    """It does so once. The words are those that earlier releases took."""
    assert cli(server, "topic", "create", "inherited", "--queues", 1, "--no-order").code == 0
    assert cli(server, "produce", "inherited", "--empty-key", "--no-jsonl", stdin=b"1\n2\n3\n").code == 0
    words = "consume", "inherited", "--from", "first", "--no-peek", "--count", 1
    assert sorted(cli(server, *words, *more).out for more in (["--group", "trmq_consume"], [], [])) == ["1\n", "2\n", "3\n"]
    assert "consumed up to" in cli(server, "group", "show", "trmq_consume").out
    assert rows(server, "group", "show", "trmq_consume", "--topic", "inherited")[0]["last_consumed"]
