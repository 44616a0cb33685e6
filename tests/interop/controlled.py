"""A broker group in controller mode. The controllers and each broker may be Apache's or trmq's.

group = Controlled(folder, controller="apache")
one, two = group.add("one", "apache"), group.add("two", "trmq")
group.start()
group.wait_in_sync(one, two)
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, NamedTuple

from support.waiting import wait_until

from . import jvm
from .cluster import JVM_SMALL, Broker, Group, ServerProcess, call, environment, free_ports

METADATA, SYNC_STATE_DATA = 1005, 1006
CONTROLLER_MODE: dict[str, Any] = {"enableControllerMode": "true", "allAckInSyncStateSet": "true"}
APACHE_BROKER: dict[str, Any] = {
    "brokerId": -1,
    "brokerRole": "SLAVE",
    "syncBrokerMetadataPeriod": 1000,
    "checkSyncStateSetPeriod": 1000,
    "timerWheelEnable": "false",
}


class ControllerProcess(ServerProcess):
    """`kind` is "trmq", "apache" (with DLedger) or "jraft" (Apache with jRaft). Set `group` and the ports before the start."""

    def __init__(self, kind: str, folder: Path, id: str, settings: dict[str, Any]) -> None:
        self.kind, self.id, self.settings, self.conf = kind, id, settings, folder.with_suffix(".conf")
        self.port = self.raft_port = 0
        self.group = [self]
        if kind == "trmq":
            command = [sys.executable, "-m", "trmq", "controller"]
        else:
            main = "org.apache.rocketmq.controller.ControllerStartup"
            command = ["java", *JVM_SMALL["namesrv"], f"-Duser.home={folder}", "-cp", f"{jvm.jars()}/*", main]
        super().__init__([*command, "-c", str(self.conf)], folder, environment("trmq" if kind == "trmq" else "apache", folder))

    def start(self) -> None:
        peers = ";".join(f"{one.id}-127.0.0.1:{one.port}" for one in self.group)
        conf: dict[str, Any] = {"controllerDLegerGroup": "ctl", "controllerDLegerPeers": peers, "controllerDLegerSelfId": self.id}
        if self.kind == "jraft":
            conf = {
                "controllerType": "jRaft",
                "jRaftServerId": f"127.0.0.1:{self.raft_port}",
                "jRaftInitConf": ",".join(f"127.0.0.1:{one.raft_port}" for one in self.group),
                "jRaftControllerRPCAddr": ",".join(f"127.0.0.1:{one.port}" for one in self.group),
            }
        conf |= {"controllerStorePath": self.folder / "store", "mappedFileSize": 16 << 20} | self.settings
        self.conf.write_text("".join(f"{key}={value}\n" for key, value in conf.items()))
        super().start()

    def leads(self) -> bool:
        """Whether it answers as the leader. Apache's says that it leads a moment before it does."""
        return self.running and call(self.port, SYNC_STATE_DATA, body=b'["none"]')[0] == 0


class View(NamedTuple):
    """The controller's view of the group. Brokers are given by their ports."""

    master: int | None
    epoch: int
    in_sync: set[int]
    ids: dict[int, int]


class Controlled(Group):
    """`kind` is that of the name server, and the default for brokers. `start` starts the controllers first."""

    def __init__(
        self,
        folder: Path,
        controller: str = "trmq",
        controllers: int = 1,
        kind: str = "trmq",
        controller_settings: dict[str, Any] | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(folder, kind, **(CONTROLLER_MODE | settings))
        ids = [f"n{number}" for number in range(controllers)]
        self.controllers = [ControllerProcess(controller, folder / f"controller-{id}", id, controller_settings or {}) for id in ids]

    def add(self, name: str, kind: str = "", store: Path | None = None, **settings: Any) -> Broker:
        broker = super().add(name, kind, store, **((APACHE_BROKER if (kind or self.kind) == "apache" else {}) | settings))
        broker.start_seconds = 180  # Apache's first attempt to reach the controller often fails, and it waits 5 s for the next
        return broker

    @property
    def controller_address(self) -> str:
        return ";".join(f"127.0.0.1:{node.port}" for node in self.controllers)

    def choose_ports(self) -> None:
        super().choose_ports()
        ports = free_ports(2 * len(self.controllers))
        for node in self.controllers:
            node.port, node.raft_port, node.group = ports.pop(), ports.pop(), self.controllers
        for broker in self.brokers:
            broker.settings["controllerAddr"] = self.controller_address

    def start_name_servers(self) -> None:
        for node in self.controllers:
            node.start()
        super().start_name_servers()
        for node in self.controllers:
            node.wait_until(lambda node=node: call(node.port, METADATA), f"{node.kind} controller")  # type: ignore[misc]
        self.leader()

    def stop(self) -> None:
        super().stop()
        for node in self.controllers:
            node.kill()

    def leader(self) -> ControllerProcess:
        return wait_until(lambda: next((node for node in self.controllers if node.leads()), None), "a controller leads")

    def view(self, name: str = "broker-a") -> View:
        code, _, body = call(self.leader().port, SYNC_STATE_DATA, body=json.dumps([name]).encode())
        info = json.loads(body)["replicasInfoTable"].get(name, {}) if code == 0 else {}
        in_sync, others = info.get("inSyncReplicas", []), info.get("notInSyncReplicas", [])
        ids = {port_of(one["brokerAddress"]): one["brokerId"] for one in in_sync + others}
        master = port_of(info["masterAddress"]) if info.get("masterAddress") else None
        return View(master, info.get("masterEpoch", 0), {port_of(one["brokerAddress"]) for one in in_sync}, ids)

    def wait_in_sync(self, master: Broker, *slaves: Broker, seconds: float = 90) -> None:
        """Wait until the controller has this master and exactly this SyncStateSet."""
        wanted = master.port, {broker.port for broker in (master, *slaves)}
        wait_until(lambda: self.view()[0:3:2] == wanted, f"{master.folder.name} is master with {len(slaves)} slaves", seconds)


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])
