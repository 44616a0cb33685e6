"""The console's server: other sites, bad input, searches, and the rights of a visitor."""

import json
import math
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
import trio.testing
from hypercorn.config import Config
from starlette.responses import Response

import trmq.sync
import trmq.testing
from host.console.rig import PATIENCE_S, ROOT, console_of, make_dead_letters
from support.waiting import wait_until
from trmq.console.connections import serve_http
from trmq.console.fields import BODY_CHARACTERS_MAX, PAGE
from trmq.remoting import parse_address

pytestmark = pytest.mark.slow

OWN = {"X-Trmq-Console": "1"}


def test_requests_of_other_sites_change_nothing(console, mq):
    mq.admin.create_topic("forged", queues=1)
    body = json.dumps({"topic": "forged", "body": "x"})
    others = [{"Origin": "http://other.example"}, {"Origin": "null"}, {"Origin": "http://127.0.0.1:1"}]
    others += [{"Host": name, "Origin": f"http://{name}"} for name in ("other.example", "127.0.0.1.other.example")]
    for headers in ({}, *(OWN | one for one in others)):
        assert console.request("/api/send", body, headers)[0] == 403
        assert console.request("/api/topics", None, headers)[0] == 403
    assert mq.admin.topic_stats("forged")[0].max_offset == 0
    for name in ("mq.example:81", "localhost", "[::1]:8080"):
        assert console.request("/api/send", body, OWN | {"Host": name, "Origin": f"https://{name}"})[0] == 200


def test_bad_input_gets_a_sentence(console, mq):
    for body in (
        b"{",
        b"[]",
        b'{"topic":"\xff"}',
        b'{"x":' + b"[" * 100_000,
        b'{"topic":"a b","body":"x"}',
        b'{"topic":"typo","body":"x"}',
    ):
        status, text = console.request("/api/send", body, OWN)
        assert (status, list(json.loads(text))) == (400, ["error"])
    assert "typo" not in mq.admin.topics()
    assert console.ask("send", topic="big", body="x" * (2 << 20))[0] == 413
    assert console.ask("resend", group="all", letters=[])[0] == 400
    assert console.ask("topic?name=typo")[0] == 400
    assert "does not exist" in console.ok("group?name=typo")["error"]
    assert console.request("/../server.py")[0] == 404


@pytest.mark.parametrize(
    "data",
    [
        b"\x16\x03\x01\x00\r\n\r\n",
        b"GET /%ff HTTP/1.1\r\nHost: \xff\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Protocol: \xff\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: h2c\r\nHTTP2-Settings: a\r\n\r\n",
    ],
    ids=["tls", "host", "websocket", "h2c"],
)
def test_a_malformed_request_ends_only_its_connection(console, data):
    with socket.create_connection(parse_address(console.address), PATIENCE_S) as peer:
        peer.sendall(data)
        peer.shutdown(socket.SHUT_WR)
        while peer.recv(4096):
            pass
    console.ok("session")


async def test_a_connection_that_the_browser_has_closed_is_not_kept_alive(monkeypatch):
    monkeypatch.setattr(Config, "keep_alive_timeout", math.inf)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_http, Response(), listener)
        async with await trio.testing.open_stream_to_socket_listener(listener) as peer:
            await peer.send_eof()
            with trio.fail_after(PATIENCE_S):
                assert await peer.receive_some() == b""
        nursery.cancel_scope.cancel()


def test_an_id_does_not_make_the_console_dial_its_address(console):
    with socket.create_server(("127.0.0.1", 0)) as other:
        assert console.ask("search", by="id", text=f"7F000001{other.getsockname()[1]:08X}{0:016X}")[0] == 400
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()


def test_a_search_by_time_finds_the_last_messages_before_it(console, mq):
    mq.admin.create_topic("many", queues=1)
    with mq.producer() as producer:
        producer.send("many", b"\xff" * BODY_CHARACTERS_MAX)
        (first,) = console.ok("search", by="time", topic="many")
        assert (first["body"][:6], len(first["body"]), first["cut"]) == ("hex:ff", BODY_CHARACTERS_MAX, True)
        wait_until(lambda: time.time() * 1000 > first["store_ms"] + 1, "the next millisecond")
        producer.send_batch("many", [b"later"] * 100)
    assert [row["queue_offset"] for row in console.ok("search", by="time", topic="many")] == list(range(100, 100 - PAGE, -1))
    assert console.ok("search", by="time", topic="many", until_ms=first["store_ms"]) == [first]
    assert console.ok("search", by="time", topic="many", until_ms=first["store_ms"] - 1) == []


def test_the_pages_of_dead_letters_have_each_one_once(console, mq):
    make_dead_letters(mq, "paged", [b"%d" % number for number in range(PAGE + 2)])
    first = console.ok("dead-letters", group="paged")
    second = console.ok("dead-letters", group="paged", before=first["next"])
    assert sorted(int(row["body"]) for row in first["letters"] + second["letters"]) == list(range(PAGE + 2))
    assert not second["next"]


def test_without_a_login_no_message_is_read_or_sent(guarded):
    letter = {"offset_message_id": "1", "broker_name": "a", "queue_id": 0, "queue_offset": 0}
    fields = {"by": "time", "topic": "orders", "body": "x", "key": "k", "group": "g", "letters": [letter]}
    fields |= letter | {"kind": "timers"}
    for path in ("search", "browse", "fate", "waiting", "trace", "dead-letters", "resend-preview", "resend", "send"):
        assert [guarded.ask(path, token, **fields)[0] for token in ("", "guessed")] == [401, 401]
    assert guarded.ask("login", user="root", password="wrong")[0] == 401
    assert "root-secret" not in str(guarded.ok("overview"))


def test_a_visitor_has_the_rights_of_the_login_and_not_those_of_the_console(guarded):
    token = guarded.ok("login", user="shop", password="s3cret")["token"]
    assert guarded.ok("send", token, topic="orders", body="x")["status"] == "SEND_OK"
    assert "must have Pub on Topic:salaries" in guarded.ask("send", token, topic="salaries", body="x")[1]["error"]
    assert guarded.ask("search", token, by="key", topic="salaries", text="k")[0] == 403
    guarded.ok("logout", token, now=True)
    assert guarded.ask("send", token, topic="orders", body="x")[0] == 401


def test_a_console_without_a_user_reports_no_outage_and_takes_a_login(guarded_broker):
    with console_of(guarded_broker.namesrv) as console:
        (group,) = console.until("overview", lambda seen: seen["brokers"])
        assert group["members"][0]["denied"]
        assert [event["kind"] for event in console.ok("timeline")["events"]] == ["started"]
        console.ok("send", console.ok("login", user="shop", password="s3cret")["token"], topic="orders", body="x")


def test_get_and_list_are_enough_to_watch(guarded_broker):
    with trmq.sync.connect(guarded_broker.namesrv, credentials=ROOT) as mq:
        make_dead_letters(mq, "billing", [b"poison"])
        mq.admin.access.create_user("viewer", "s3cret")
        mq.admin.access.allow("viewer", "*", "Get", "List")
    with console_of(guarded_broker.namesrv, TRMQ_ACCESS_KEY="viewer", TRMQ_SECRET_KEY="s3cret") as console:
        (group,) = console.until("groups", lambda seen: seen["groups"])
        assert (group["lag"], group["dead_letters"]) == (0, 1)
        assert console.until("overview", lambda seen: seen["brokers"])[0]["problems"] == []


def test_resends_at_the_same_time_make_one_copy(console, mq):
    make_dead_letters(mq, "twice", [b"poison"])
    letters = console.ok("dead-letters", group="twice")["letters"]
    with ThreadPoolExecutor(6) as pool:
        answers = pool.map(lambda _: console.ok("resend", group="twice", letters=letters), range(6))
    assert sorted(one["outcome"] for answer in answers for one in answer.values()) == ["already resent"] * 5 + ["resent"]


def test_a_search_by_id_needs_a_right_only_on_its_topic(guarded):
    token = guarded.ok("login", user="shop", password="s3cret")["token"]
    sent = guarded.ok("send", token, topic="orders", body="x")
    (row,) = wait_until(lambda: guarded.ok("search", token, by="id", topic="orders", text=sent["message_id"]), "it is indexed", PATIENCE_S)
    (found,) = guarded.ok("search", token, by="id", topic="orders", text=row["offset_message_id"])
    assert found["message_id"] == row["message_id"]
    assert guarded.ok("search", token, by="id", topic="orders", text="unknown") == []
    assert guarded.ask("search", token, by="id", topic="salaries", text="unknown")[0] == 403


def test_nothing_is_sent_before_a_broker_has_answered():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with console_of(f"127.0.0.1:{closed.getsockname()[1]}") as console:
            assert console.ask("send", topic="orders", body="x")[0] == 503
