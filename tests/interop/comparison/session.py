"""Plays `script.txt` on real processes of one system, and returns what mqadmin printed."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from string import Template
from typing import Any, NamedTuple

from interop import jvm
from interop.cluster import Broker, call
from interop.controlled import Controlled
from interop.mqadmin import Mqadmin
from interop.pair import wait_for
from trmq.wire.codes import RequestCode

WAIT_S = 90
AUTH = "org.apache.rocketmq.auth"
SETTINGS: dict[str, Any] = {
    "traceTopicEnable": "true",
    "innerClientAuthenticationCredentials": json.dumps({"accessKey": "brokers", "secretKey": "secret-of-the-brokers"}),
    "slaveReadEnable": "true",
    "autoCreateSubscriptionGroup": "false",  # otherwise Apache 5.5.0 creates a group again while it deletes it
    "authenticationMetadataProvider": f"{AUTH}.authentication.provider.LocalAuthenticationMetadataProvider",
    "authorizationMetadataProvider": f"{AUTH}.authorization.provider.LocalAuthorizationMetadataProvider",
}
LITE = {"enableLmq": "true", "enableMultiDispatch": "true"}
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
        self.group = Controlled(folder, controller=kind, kind=kind, **SETTINGS)
        manual = {"enableControllerMode": "false", "allAckInSyncStateSet": "false", "brokerId": 0, "brokerRole": "ASYNC_MASTER"}
        self.broker = self.group.add("broker", **manual, **LITE, timerWheelEnable="true")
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
            self.names |= {"broker": address(self.broker), "one": address(self.one), "two": address(self.two)}
            self.mqadmin = Mqadmin(self.group, self.folder / "files")
            stack.callback(self.mqadmin.close)
            self.java = jvm.Driver(self.group.name_server, self.folder / "driver")
            stack.callback(self.java.close)
            for name, content in FILES.items():
                (self.folder / "files" / name).write_text(json.dumps(content))
            self.commands = re.findall(r"^ +(\w+) +\S", self.mqadmin.output(), re.MULTILINE)
            return list(self._outputs())

    def _outputs(self) -> Iterator[tuple[Line, str]]:
        for line in script():
            if line.text.startswith("@"):
                getattr(self, line.text[1:])()
                continue
            text = self.run(line.text, line.until)
            if line.command == "sendMessage":
                self.names["sent"] = text.split()[-1]
            if line.file:
                text += "\n" + json.dumps(json.loads((self.folder / "files" / line.file).read_text()), indent=1, sort_keys=True)
            yield line, text

    def run(self, line: str, until: str = "") -> str:
        words, end = Template(line).substitute(self.names).split(), time.monotonic() + WAIT_S
        while until not in " ".join((text := self.mqadmin.output(*words)).split()):
            assert time.monotonic() < end, f"{line} does not print {until}:\n{text}"
            time.sleep(0.5)
        return text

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

    def send_lite(self) -> None:
        self.run("updateTopic -b $broker -t sessions -r 1 -w 1 -a +message.type=LITE,+lite.topic.expiration=60")
        self.run("updateSubGroup -b $broker -g agents --attributes +lite.bind.topic=sessions")
        for name in ("s1", "s1", "s2"):
            fields = dict.fromkeys("defgh", "0") | {"a": "shop", "b": "sessions", "c": "TBW102", "i": f"__LITE_TOPIC\x01{name}\x02"}
            assert call(self.broker.port, RequestCode.SEND_MESSAGE_V2, fields, b"hello")[0] == 0
        self.run("printMsg -t sessions", until="s2")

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

    def _wait_in_sync(self, *brokers: Broker) -> None:
        wait_for(lambda: self.group.view("broker-e").in_sync == {broker.port for broker in brokers}, "the SyncStateSet changes", WAIT_S)


def address(broker: Broker) -> str:
    return f"127.0.0.1:{broker.port}"
