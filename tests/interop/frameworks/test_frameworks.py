"""Spring Cloud Stream's binder and Seata's producer, each with the release of Apache's client that it is built for."""

from __future__ import annotations

from base64 import b64encode
from contextlib import closing, suppress
from pathlib import Path

import pytest

import trmq.sync
from interop import jvm
from interop.features.paid import started
from interop.grpc_clients.drivers import Client, Driver
from support.waiting import wait_until

pytestmark = pytest.mark.long
BINDER, SEATA = "2023.0.3.3", "2.2.0"


def java(project: str, version: str) -> list[str]:
    class_path = jvm.application_class_path(Path(__file__).parent / project, version)
    return ["java", "-Xmx512m", *jvm.QUICK, *jvm.OPENS, "-Duser.home=.", "-cp", class_path]


def stored(mq: trmq.sync.Client, topic: str) -> set[bytes]:
    with suppress(trmq.RouteNotFound), mq.reader(topic) as reader:
        return {message.body for message in reader.getmany(timeout=0.5)}
    return set()


def test_the_binder_filters_by_tag_and_retries_only_if_it_is_told_to(tmp_path: Path) -> None:
    command = [*java("stream", BINDER), "Functions", "--spring.cloud.function.definition=plain;retrying"]
    with started("trmq", tmp_path) as (mq, name_server):
        properties = [
            f"rocketmq.binder.name-server={name_server}",
            "rocketmq.bindings.retrying-in-0.consumer.push.max-reconsume-times=2",
            "rocketmq.bindings.retrying-in-0.consumer.push.delay-level-when-next-consume=1",
        ]
        for group in "plain", "retrying":
            binding = f"bindings.{group}-in-0"
            properties += f"{binding}.destination=Paid", f"{binding}.group={group}", f"{binding}.consumer.max-attempts=1"
            consumer = f"rocketmq.{binding}.consumer"
            properties += f"{consumer}.subscription=red", f"{consumer}.consume-from-where=CONSUME_FROM_FIRST_OFFSET"
        mq.admin.create_topic("%RETRY%retrying", queues=1)  # else the client finds it only at its next poll of the routes
        command += [f"--spring.cloud.stream.{one}" for one in properties]
        with closing(Driver("stream", tmp_path / "stream", command)) as driver:
            bridge, plain, retrying = (Client(driver, name, "Paid") for name in ("bridge", "plain", "retrying"))
            wait_until(lambda: bridge.send("unwanted", tag="blue"), "the first send of the cold JVM", despite=(jvm.DriverError,))
            for body in "easy", "hard":
                assert bridge.send(body, tag="red")
            assert sorted(one["body"] for one in retrying.hear(3)) == ["easy", "hard", "hard"]
            as_json = b'"%s"' % b64encode(b"hard")  # the binder's default content type
            assert wait_until(lambda: stored(mq, "%DLQ%plain"), "the dead letter") == {as_json}
            assert sorted(one["body"] for one in plain.hear(2)) == ["easy", "hard"]


def test_seata_commits_rolls_back_and_answers_a_check(tmp_path: Path) -> None:
    command = [*java("seata", SEATA), "-Dconfig.type=file", "-Dconfig.file.name=file.conf", "Branches"]  # without that file, defaults apply
    with (
        started("trmq", tmp_path, transactionCheckMax=100) as (mq, name_server),
        closing(Driver("seata", tmp_path / "seata", [*command, name_server, "Paid"])) as driver,
    ):

        def delivered() -> set[bytes] | None:
            assert driver.process.poll() is None, (driver.home / "driver.log").read_text()
            return bodies if b"checked" in (bodies := stored(mq, "Paid")) else None

        assert wait_until(delivered, "the message that only a check commits", 120) == {b"committed", b"checked"}
