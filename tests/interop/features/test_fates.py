"""`trmq message get` and the console name each fate that the official Java clients provoke, at trmq's broker and at Apache's."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import trmq.sync
from host.console.rig import chromium, console_of
from interop.fates import LASTING, Case, by_remoting, provoked, remoting_client
from process.rig.cluster import Cluster
from support.programs import need
from support.waiting import wait_until
from trmq.cli import run


def wait_for_fate(case: Case, cluster: Cluster, capfd: pytest.CaptureFixture[str]) -> None:
    def is_told() -> bool:
        place = [case.id] if case.id else ["--queue", "0", "--offset", "0"]
        run(["message", "get", *place, "--topic", case.name, "-o", "json", "-n", cluster.name_server])
        out, err = capfd.readouterr()
        fate = json.loads(out)["fate"] if out else {"waiting": None, "groups": []}
        told = [fate["waiting"]] if fate["waiting"] else fate["groups"]
        if [(one["state"], case.words in one["text"]) for one in told] != [(case.state, True)]:
            raise OSError(f"{told} {err}")  # `wait_until` tries again, and shows the last one
        return True

    wait_until(is_told, str(case))


def see_in_a_browser(cases: list[Case], cluster: Cluster) -> None:
    with console_of(cluster.name_server) as console, chromium(need("chromium")) as browser:
        console.brokers_up(1)
        page = browser.new_page(locale="en")
        for case in cases:
            place = f"by=id&text={case.id}" if case.id else "by=offset&broker=broker-a&queue=0&offset=0"
            page.goto("about:blank")
            page.goto(f"{console.url}/#messages?topic={case.name}&{place}")
            if case.id:
                page.get_by_role("cell").get_by_text(case.id).first.click()
            assert case.words in page.locator(f"[data-state={case.state}]").inner_text(), case


def test_each_fate_of_both_java_clients_is_named_and_a_push_consumer_gets_its_dead_letter_again(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with provoked(tmp_path) as (cluster, cases, _, _):
        for case in cases:
            wait_for_fate(case, cluster, capfd)
        see_in_a_browser(cases, cluster)
        (dead,) = (case for case in cases if case.name == "grpc-dead")
        assert run(["dlq", "resend", dead.name, "--yes", "-n", cluster.name_server]) == 0
        capfd.readouterr()
        wait_for_fate(dead._replace(state="passed", words="Resent"), cluster, capfd)


def test_apaches_broker_tells_what_it_can(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    cluster = Cluster("apache", tmp_path / "cluster", **LASTING).start()
    try:
        with trmq.sync.connect(cluster.name_server) as mq, remoting_client(cluster, tmp_path) as java:
            cases = by_remoting(mq, java)
            mq.admin.create_topic("Paid", queues=1)
            with mq.producer(group="shop", checker=lambda message: None) as producer, producer.transaction("Paid", "x") as transaction:
                transaction.leave_open()
            for case in (*cases, Case("Paid", transaction.message_id, "uncommitted", "does not tell")):
                wait_for_fate(case, cluster, capfd)
            assert mq.admin.message_at(trmq.MessageQueue("remoting-waiting", "broker-a", 0), 2).body == b"waiting"
        assert run(["message", "timers", "remoting-timer", "-n", cluster.name_server]) == 1
        assert "cannot list pending scheduled messages" in capfd.readouterr().err
    finally:
        cluster.stop()
