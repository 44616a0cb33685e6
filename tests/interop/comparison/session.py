"""Plays `script.txt` on real processes of one system, and returns what mqadmin printed."""

from __future__ import annotations

import json
import re
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from string import Template
from typing import Any, NamedTuple

from interop import jvm
from interop.mqadmin import Mqadmin
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.ports import LOOPBACK
from process.rig.probes import call, read_answer, request
from support.waiting import wait_until
from trmq.wire.codes import RequestCode

WAIT_S = 120
AUTH = "org.apache.rocketmq.auth"
SETTINGS: dict[str, Any] = {
    "traceTopicEnable": "true",
    "innerClientAuthenticationCredentials": json.dumps({"accessKey": "brokers", "secretKey": "secret-of-the-brokers"}),
    "slaveReadEnable": "true",
    "autoCreateSubscriptionGroup": "false",  # Apache creates a group when a command only looks it up
    "authenticationMetadataProvider": f"{AUTH}.authentication.provider.LocalAuthenticationMetadataProvider",
    "authorizationMetadataProvider": f"{AUTH}.authorization.provider.LocalAuthorizationMetadataProvider",
}
LITE = {"enableLmq": "true", "enableMultiDispatch": "true"}
SYNC_STATE = "getSyncStateSet -a $controller -b broker-e"
FILES = {
    "topics.json": [{"topicName": f"listed{number}", "readQueueNums": number, "writeQueueNums": number} for number in (1, 2)],
    "groups.json": [{"groupName": "listed", "retryMaxTimes": 5, "consumeMessageOrderly": True}],
}


class Line(NamedTuple):
    """A line of the script. Its output counts for `command`."""

    command: str
    text: str
    until: str
    file: str

    @property
    def verb(self) -> str:
        return self.text.split()[0]


def script() -> Iterator[Line]:
    command = ""
    for line in Path(__file__).with_name("script.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            command = command if line.startswith(" ") else line.split()[0]
            text, _, until = line.strip().partition(" ~ ")
            text, _, file = text.partition(" > ")
            yield Line(command, text, until, file)


class Session:
    """`kind` is "trmq" or "apache". `names` has the values of the script's variables."""

    def __init__(self, kind: str, folder: Path) -> None:
        self.folder = folder
        self.group = Cluster(kind, folder, "controller", groups=0, controller=kind, **SETTINGS)
        manual = {"enableControllerMode": "false", "allAckInSyncStateSet": "false", "brokerId": 0, "brokerRole": "ASYNC_MASTER"}
        not_now = f"{(time.localtime().tm_hour + 12) % 24:02}"  # only a command may delete files
        self.broker = self.group.add("broker", **manual, **LITE, timerWheelEnable="true", deleteWhen=not_now)
        self.slave = self.group.add("slave", **(manual | {"brokerId": 1, "brokerRole": "SLAVE"}))
        self.second = self.group.add("second", **manual, brokerClusterName="Second", brokerName="broker-b")
        elected = {"brokerClusterName": "Elected", "brokerName": "broker-e"}
        self.one, self.two, self.three = (self.group.add(name, **elected) for name in ("one", "two", "three"))
        self.names = {"files": str(folder / "files")}
        self.commands: list[str] = []
        """All that mqadmin lists in its help."""

    def play(self) -> list[tuple[Line, str]]:
        with ExitStack() as stack:
            stack.callback(self.group.stop)
            self.group.start(self.broker)
            self.names |= {"namesrv": self.group.name_server, "controller": self.group.controller_address}
            self.names |= {name: address(getattr(self, name)) for name in ("broker", "slave", "one", "two")}
            self.mqadmin = Mqadmin(self.group, self.folder / "files")
            stack.callback(self.mqadmin.close)
            self.java = jvm.Driver(self.group.name_server, self.folder / "driver")
            stack.callback(self.java.close)
            self.lite_client = stack.enter_context(socket.socket())
            for name, content in FILES.items():
                (self.folder / "files" / name).write_text(json.dumps(content))
            self.commands = re.findall(r"^ +(\w+) +\S", self.mqadmin.output(), re.MULTILINE)
            return list(self._outputs())

    def _outputs(self) -> Iterator[tuple[Line, str]]:
        for line in script():
            if line.text.startswith("@"):
                getattr(self, line.text[1:])()
                continue
            if line.text.startswith("?"):
                yield line, getattr(self, line.verb[1:])(*line.text.split()[1:])
                continue
            text = self.run(line.text, line.until)
            if line.command == "sendMessage":
                self.names["sent"] = text.split()[-1]
            if line.file:
                text += "\n" + json.dumps(json.loads((self.folder / "files" / line.file).read_text()), indent=1, sort_keys=True)
            yield line, text

    def run(self, line: str, until: str = "") -> str:
        words = Template(line).substitute(self.names).split()

        def printed() -> list[str]:
            text = self.mqadmin.output(*words)
            if until not in " ".join(text.split()):
                raise LookupError(text)
            return [text]

        return wait_until(printed, f"{line} prints {until}", WAIT_S, 0.5, despite=(LookupError,))[0]

    def find(self, line: str, pattern: str) -> str:
        found = re.search(pattern, text := self.run(line))
        assert found is not None, text
        return found[1]

    # --- the steps of the script

    def name_a_message(self) -> None:
        line = "queryMsgByOffset -t orders -b broker-a -i 0 -o 1"
        self.run("queryMsgByKey -t orders -k o-3", until=self.names["sent"])
        self.names |= {"offset_id": self.find(line, r"OffsetID: +(\w+)"), "unique_key": self.find(line, r"UNIQ_KEY=(\w+)")}

    def consume(self) -> None:
        """A Java consumer takes all messages, and stays online."""
        self.run("updateTopic -b $broker -t %RETRY%billing -r 1 -w 1")  # or the consumer finds it only after 30 s
        self.java(do="subscribe", topic="orders", group="billing", member="m")
        assert len(self.java(do="received", member="m", count=3, seconds=60)) == 3
        for committed in ("orders broker-a 0 2 2", "orders broker-a 1 1 1"):
            self.run("consumerProgress -g billing", until=committed)
        self.names["client"] = self.find("consumerConnection -g billing", r"(\S+@\S+)")

    def stop_consumer(self) -> None:
        self.java(do="stop", member="m")
        self.run("consumerConnection -g billing", until="CODE: 206")

    def start_slave(self) -> None:
        self.slave.start_and_wait()

    def remove_slave(self) -> None:
        self.slave.kill()
        wait_until(lambda: self.names["slave"] not in self.run("topicRoute -t orders"), "the slave has left the route", WAIT_S)

    def send_lite(self) -> None:
        self.run("updateTopic -b $broker -t sessions -r 1 -w 1 -a +message.type=LITE,+lite.topic.expiration=60")
        self.run("updateSubGroup -b $broker -g agents --attributes +lite.bind.topic=sessions")
        for name in ("s1", "s1", "s2"):
            send(self.broker, "sessions", b"hello", f"__LITE_TOPIC\x01{name}\x02")
        self.run("printMsg -t sessions", until="s2")

    def subscribe_lite(self) -> None:
        wanted = {"action": "COMPLETE_ADD", "clientId": "present", "group": "agents", "topic": "sessions", "liteTopicSet": ["s1", "s2"]}
        self.lite_client.settimeout(WAIT_S)
        self.lite_client.connect((LOOPBACK, self.broker.port))
        self.lite_client.sendall(request(RequestCode.LITE_SUBSCRIPTION_CTL, body=json.dumps({"subscriptionSet": [wanted]}).encode()))
        assert read_answer(self.lite_client)[0] == 0

    def send_jobs(self) -> None:
        self._create_topic("jobs")
        for group in ("popping", "pulling"):
            self.run(f"updateSubGroup -b $broker -g {group}")
        send(self.broker, "jobs", b"job")

    def first_job(self, group: str) -> str:
        """How a Java consumer gets its message, if it asks the broker for its queues."""
        self.java(do="subscribe", topic="jobs", group=group, member=group, server_rebalance=True)
        (message,) = self.java(do="received", member=group, count=1, seconds=WAIT_S)
        self.java(do="stop", member=group)
        return "popped" if "POP_CK" in message["properties"] else "pulled"

    def start_second_group(self) -> None:
        """The static topic also gets a message, which a remapping leaves in the older part."""
        send(self.broker, "static", b"before")
        self.run("topicStatus -t static", until="__syslo__global__ 0 0 1")
        self.second.start_and_wait()
        self.run("clusterList", until="broker-b")

    def remove_second_group(self) -> None:
        self.second.kill()
        wait_until(lambda: "broker-b" not in self.run("clusterList"), "the name server has forgotten the group", WAIT_S)

    def start_elected(self) -> None:
        self.group.start_brokers([self.one, self.two])
        self._wait_in_sync(self.one, self.two)

    def create_user(self) -> None:
        """`copyUser` has failed on trmq, and `copyAcl` needs the user."""
        self.run("createUser -b $one -u alice -p secret-one -t Normal")

    def stop_slave(self) -> None:
        self.two.kill()
        self._wait_in_sync(self.one)

    def start_another_slave(self) -> None:
        self.three.start_and_wait()
        self._wait_in_sync(self.one, self.three)

    def leave_only_a_stale_slave(self) -> None:
        """The master dies while its slave is outside the SyncStateSet."""
        wait_until(lambda: self.group.view("broker-e").master == self.three.port, "the election ends", WAIT_S)
        self._wait_in_sync(self.three, self.one)
        self.one.pause()
        self._wait_in_sync(self.three)
        self.three.kill()
        wait_until(lambda: self.group.view("broker-e").master is None, "the group has no master", WAIT_S)
        self.one.resume()
        self.run(SYNC_STATE, until="alive=true")
        time.sleep(2)  # time for an election that must not happen
        assert self.group.view("broker-e").master is None

    def new_master(self) -> str:
        """Without the epochs, because Apache's controller raises them at each failed election."""
        self.run(SYNC_STATE, until=f"#MasterAddr {LOOPBACK}")
        return self.find(SYNC_STATE, r"(#MasterAddr\s+\S+)")

    def fill_a_log_file(self) -> None:
        """The fifth message begins the second file."""
        self._create_topic("large")
        for _ in range(5):
            send(self.broker, "large", bytes(3_500_000))

    def _create_topic(self, topic: str) -> None:
        self.run(f"updateTopic -b $broker -t {topic} -r 1 -w 1")
        self.run(f"topicRoute -t {topic}", until="brokerAddrs")

    def _wait_in_sync(self, *brokers: Broker) -> None:
        wait_until(lambda: self.group.view("broker-e").in_sync == {broker.port for broker in brokers}, "the SyncStateSet changes", WAIT_S)


def send(broker: Broker, topic: str, body: bytes, properties: str = "") -> None:
    fields = dict.fromkeys("defgh", "0") | {"a": "shop", "b": topic, "c": "TBW102", "i": properties}
    assert call(broker.port, RequestCode.SEND_MESSAGE_V2, fields, body)[0] == 0


def address(broker: Broker) -> str:
    return f"127.0.0.1:{broker.port}"
