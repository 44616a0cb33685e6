"""The simulated clients have the habits of the real ones. Each real client meets the same scripted servers, which record what it does."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from interop import jvm
from interop.scripted import COMMITTED, END, FAILING, FAILING_KEYS, NAMES, REFUSED, SENDS, SPREAD, SPREAD_GROUPS, UNANSWERED, Scripted
from support.waiting import wait_until
from trmq.message import RETRY_PREFIX
from trmq.wire.codes import RequestCode, ResponseCode
from trmq_lab.official.habits import GO, JAVA_4, JAVA_5, PRESETS, Habits


class Send(NamedTuple):
    """The broker answers with `code`. A `key` is the place of the queue that the selector takes."""

    topic: str
    code: int = 0
    key: str = ""


class Seen(NamedTuple):
    servers: Scripted
    intervals_s: dict[str, float]


GROUP = "failing"
CODES = (1, 2, 3, 10, 11, 12, 13, 14, 15, 16, 17, 204, 205, 1500)
NEW_BROKERS = [f"New{number}" for number in range(5)]
SCRIPT = [
    *(Send("Refusing", code) for code in CODES),
    Send("Keyed", 14, "0"),
    *(Send(SPREAD, key=key) for key in "012"),
    *(Send(topic) for topic in NEW_BROKERS for _ in range(40)),
    Send("Last"),
]


def wait_for_the_end(servers: Scripted) -> None:
    commit = RequestCode.UPDATE_CONSUMER_OFFSET
    wait_until(lambda: servers.got("Last", *SENDS), "the last send", 180)
    wait_until(lambda: servers.got(FAILING, commit, queueId=0, commitOffset=len(FAILING_KEYS)), "a commit past the failed messages", 180)
    wait_until(lambda: servers.got(FAILING, RequestCode.PULL_MESSAGE, queueId=1), "a pull after the refused query", 180)


def run_java(home: Path, *, older: bool) -> Seen:
    with Scripted() as servers, closing(jvm.Driver(servers.name_server, home, older=older)) as java:
        java(do="subscribe", member="one", group=GROUP, topic=FAILING, failing=FAILING_KEYS, defaults=True)
        for topic, code, key in SCRIPT:
            with suppress(jvm.DriverError) if code else nullcontext():
                java(do="ordered" if key else "send", topic=topic, messages=[{"body": str(code), "keys": key}], timeout=60_000)
        wait_for_the_end(servers)
        return Seen(servers, {name: ms / 1000 for name, ms in java(do="intervals").items()})


def run_go(home: Path) -> Seen:
    with Scripted() as servers, open(home / "go.log", "wb") as log:
        command, env = [jvm.go_program(), servers.name_server], dict(os.environ, HOME=str(home))
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, text=True, env=env, start_new_session=True) as go:
            for send in SCRIPT:
                print(*send, file=go.stdin, flush=True)
            wait_for_the_end(servers)
    return Seen(servers, go_intervals_s())


def go_intervals_s() -> dict[str, float]:
    """They are private constants, so only the source shows them."""
    folder = jvm.run("go", "list", "-C", str(jvm.HERE / "go"), "-m", "-f", "{{.Dir}}", "github.com/apache/rocketmq-client-go/v2")
    seconds = dict(re.findall(r"_(\w+)Interval = (\d+) \* time.Second", Path(folder.strip(), "internal", "client.go").read_text()))
    return {"route": float(seconds["PullNameServer"]), "heartbeat": float(seconds["HeartbeatBroker"])}


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> dict[Habits, Future[Seen]]:
    """The clients mostly wait for their timers, so all run at once."""
    with ThreadPoolExecutor() as pool:
        started = {JAVA_4: pool.submit(run_java, tmp_path_factory.mktemp("java4"), older=True)}
        if jvm.VERSION == jvm.USUAL:
            started[JAVA_5] = pool.submit(run_java, tmp_path_factory.mktemp("java5"), older=False)
        if shutil.which("go"):
            started[GO] = pool.submit(run_go, tmp_path_factory.mktemp("go"))
    return started


@pytest.fixture(params=list(PRESETS))
def habits(request: pytest.FixtureRequest) -> Habits:
    return PRESETS[request.param]


@pytest.fixture
def seen(runs: dict[Habits, Future[Seen]], habits: Habits) -> Seen:
    if habits not in runs:
        pytest.skip("Go is needed for this test" if habits is GO else f"the habits are those of release {jvm.USUAL}")
    return runs[habits].result()


def was_copied(seen: Seen, key: str) -> bool:
    return any(one.body == key.encode() for one in seen.servers.got(RETRY_PREFIX + GROUP, *SENDS))


def test_a_request_names_its_language_and_version(habits: Habits, seen: Seen) -> None:
    requests = seen.servers.got(FAILING, RequestCode.CONSUMER_SEND_MSG_BACK, RequestCode.QUERY_CONSUMER_OFFSET, RequestCode.PULL_MESSAGE)
    assert {one.language for one in requests} == {habits.language}
    assert {one.version for one in requests} == {habits.version}


def test_routes_and_heartbeats_have_their_intervals(habits: Habits, seen: Seen) -> None:
    assert seen.intervals_s["route"] == habits.route_s
    assert seen.intervals_s["heartbeat"] == habits.heartbeat_s


def test_a_refused_send_does_not_renew_the_route(habits: Habits, seen: Seen) -> None:
    """The first send polls the route, and a periodic poll may fall among the others."""
    polls = [one for one in seen.servers.got_until_last_send("Refusing", at=NAMES) if one.ext.get("topic") == "Refusing"]
    assert len(polls) < len(habits.retried_codes)


def test_only_some_codes_are_retried(habits: Habits, seen: Seen) -> None:
    tries = Counter(int(bytes(one.body)) for one in seen.servers.got("Refusing", *SENDS))
    assert set(tries) == set(CODES)
    assert {code for code in CODES if tries[code] > 1} == habits.retried_codes
    assert tries[ResponseCode.SERVICE_NOT_AVAILABLE] == habits.send_tries


def test_a_send_with_a_selector_has_its_own_number_of_tries(habits: Habits, seen: Seen) -> None:
    assert len(seen.servers.got("Keyed", *SENDS)) == habits.keyed_send_tries


def test_a_selector_gets_the_queues_sorted_or_as_in_the_route(habits: Habits, seen: Seen) -> None:
    reached = [server for server, one in seen.servers.requests if server in SPREAD_GROUPS and one.code in SENDS]
    assert reached == {"sorted": sorted(SPREAD_GROUPS), "route": SPREAD_GROUPS}[habits.queue_order]


def test_a_new_connection_gets_a_heartbeat_or_not(habits: Habits, seen: Seen) -> None:
    """The majority decides, because a periodic heartbeat may fall among the sends to one broker."""
    codes = [{one.code for one in seen.servers.got_until_last_send(topic, at=topic)} for topic in NEW_BROKERS]
    most_got_one = sum(RequestCode.HEART_BEAT in some for some in codes) > len(NEW_BROKERS) / 2
    assert most_got_one == habits.beats_on_connect


def test_a_message_whose_send_back_is_refused_is_copied_or_dropped(habits: Habits, seen: Seen) -> None:
    """The consumer has committed past the message, although no send-back succeeded and no copy got SEND_OK."""
    assert seen.servers.send_backs(REFUSED)
    assert ("copy" if was_copied(seen, REFUSED) else "drop") == habits.refused_send_back


def test_a_message_whose_send_back_gets_no_answer_is_copied_or_kept(habits: Habits, seen: Seen) -> None:
    if habits.refused_send_back == "copy":
        assert was_copied(seen, UNANSWERED)
    else:
        assert len(seen.servers.send_backs(UNANSWERED)) > 1


def test_after_a_refused_query_a_consumer_waits_or_starts_anew(habits: Habits, seen: Seen) -> None:
    first_pull = seen.servers.got(FAILING, RequestCode.PULL_MESSAGE, queueId=1)[0]
    assert int(first_pull.ext["queueOffset"]) == {"wait": COMMITTED, "start anew": END}[habits.refused_offset_query]
