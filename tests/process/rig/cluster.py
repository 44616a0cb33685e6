"""A cluster of real processes. Each node can be trmq's or Apache's, and can be killed separately.

with Cluster("trmq", folder, "vote").start() as cluster:
    cluster.wait_for_master().kill()

cluster = Cluster("trmq", folder, "controller", groups=0, controller="apache")
one, two = cluster.add("one", "apache"), cluster.add("two", "trmq")
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from string import ascii_lowercase
from typing import Any, NamedTuple, Self

from process.rig.nodes import (
    APACHE_AT_REST,
    JVM_SMALL,
    SYNC_STATE_DATA,
    Broker,
    Controller,
    NameServer,
    Node,
    skip_on_a_full_disk,
    start_together,
)
from process.rig.ports import free_port, free_ports
from process.rig.probes import CLUSTER_INFO, RUNTIME_INFO, call
from process.rig.processes import START_S
from support.waiting import NotInTime, wait_until

MEMBERS: dict[str, dict[str, dict[str, Any]]] = {
    "single": {"broker": {}},
    "pair": {"master": {"brokerRole": "SYNC_MASTER", "brokerId": 0}, "slave": {"brokerRole": "SLAVE", "brokerId": 1}},
    "vote": {id: {"enableDLegerCommitLog": "true", "dLegerSelfId": id} for id in ("n0", "n1", "n2")},
    "controller": {"one": {}, "two": {}, "three": {}},
}
"""Mode -> the brokers of one group, with their settings."""
CONTROLLER_MODE: dict[str, Any] = {"enableControllerMode": "true", "allAckInSyncStateSet": "true"}
APACHE_CONTROLLED: dict[str, Any] = {
    "brokerId": -1,
    "brokerRole": "SLAVE",
    "syncBrokerMetadataPeriod": 1000,
    "checkSyncStateSetPeriod": 1000,
    "timerWheelEnable": "false",
}


class View(NamedTuple):
    """The controller's view of the group. Brokers are given by their ports."""

    master: int | None
    epoch: int
    in_sync: set[int]
    ids: dict[int, int]


class Cluster:
    """Name servers, `groups` broker groups of one `mode`, and the controllers of that mode. A `with` block stops them at last.

    `kind` is that of the name servers, and the default for brokers. `settings` apply to all brokers, and `store` to a single one.
    `add` and `add_group` add brokers with a kind or settings of their own. `use_checkout` gives a node another release of trmq.
    """

    def __init__(
        self,
        kind: str,
        folder: Path,
        mode: str = "single",
        *,
        groups: int = 1,
        name_servers: int = 1,
        controller: str = "trmq",
        controllers: int = 1,
        controller_settings: dict[str, Any] | None = None,
        store: Path | None = None,
        jvm_options: dict[str, list[str]] = JVM_SMALL,
        **settings: Any,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.kind, self.folder, self.mode, self.jvm_options = kind, folder, mode, jvm_options
        self.settings = CONTROLLER_MODE | settings if mode == "controller" else settings
        self.name_servers = [NameServer(kind, folder / f"namesrv{at or ''}", {}, jvm_options["namesrv"]) for at in range(name_servers)]
        ids = [f"n{number}" for number in range(controllers)] if mode == "controller" else []
        self.controllers = [Controller(controller, folder / f"controller-{id}", id, controller_settings or {}) for id in ids]
        self.brokers: list[Broker] = []
        for letter in ascii_lowercase[:groups]:
            self.add_group(f"broker-{letter}", mode)
        if len(self.brokers) == 1:
            self.broker.store = store or folder / "store"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def add(self, name: str, kind: str = "", store: Path | None = None, **settings: Any) -> Broker:
        """A broker that is not started yet; its folder is `name`."""
        kind = kind or self.kind
        if kind == "apache" and self.mode == "controller":
            settings = APACHE_CONTROLLED | settings
        if kind != "trmq":
            skip_on_a_full_disk(self.folder)
            if self.jvm_options is JVM_SMALL:  # a benchmark measures Apache as it comes
                settings = APACHE_AT_REST | self.settings | settings
        broker = Broker(kind, self.folder / name, self.settings | settings, store, self.jvm_options["broker"])
        self.brokers.append(broker)
        return broker

    def add_group(self, name: str, mode: str, kind: str = "", **settings: Any) -> list[Broker]:
        prefix = f"{name}-" if self.brokers else ""
        settings |= {"brokerName": name} | ({"dLegerGroup": name} if mode == "vote" else {})
        return [self.add(prefix + member, kind, **(own | self.settings | settings)) for member, own in MEMBERS[mode].items()]

    # --- its parts

    @property
    def nodes(self) -> list[Node]:
        return [*self.controllers, *self.name_servers, *self.brokers]

    @property
    def name_server(self) -> str:
        return ";".join(node.address for node in self.name_servers)

    @property
    def controller_address(self) -> str:
        return ";".join(node.address for node in self.controllers)

    @property
    def ns_ports(self) -> list[int]:
        return [node.port for node in self.name_servers]

    @property
    def ns(self) -> NameServer:
        return self.name_servers[0]

    @property
    def broker(self) -> Broker:
        return self.brokers[0]

    @property
    def ns_port(self) -> int:
        return self.ns_ports[0]

    @property
    def port(self) -> int:
        return self.broker.port

    @property
    def store(self) -> Path:
        return self.broker.store

    def members(self, name: str = "broker-a") -> list[Broker]:
        return [broker for broker in self.brokers if broker.setting("brokerName") == name]

    def peers_of(self, broker: Broker) -> list[Broker]:
        return [other for other in self.members(broker.setting("brokerName")) if other is not broker]

    # --- start and stop

    def start(self, *brokers: Broker) -> Self:
        """Start the other servers, and then the given brokers (default: all). Another program may take a port, so it tries three times."""
        for tries_left in (2, 1, 0):
            self.choose_ports()
            try:
                self.start_name_servers()
                self.start_brokers(brokers or self.brokers)
                break
            except BaseException as error:
                self.stop()
                if not tries_left or not isinstance(error, RuntimeError | NotInTime):
                    raise
        return self

    def choose_ports(self) -> None:
        for node in self.name_servers:
            node.port = free_port()
        for controller in self.controllers:
            controller.port, controller.raft_port = free_ports(2)
            controller.group = self.controllers
        self.place(self.brokers)

    def place(self, brokers: Sequence[Broker]) -> None:
        """Give these brokers their ports, and the addresses of the other servers."""
        for broker in brokers:
            broker.port = free_port()
            broker.settings["namesrvAddr"] = self.name_server
            if self.controllers:
                broker.settings["controllerAddr"] = self.controller_address
        for name in {broker.settings["dLegerGroup"] for broker in brokers if "dLegerGroup" in broker.settings}:
            peers = ";".join(f"{voter.settings['dLegerSelfId']}-{voter.ip}:{free_port()}" for voter in self.members(name))
            for voter in self.members(name):
                voter.settings["dLegerPeers"] = peers

    def start_name_servers(self) -> None:
        """The controllers start with them."""
        start_together([*self.controllers, *self.name_servers])
        if self.controllers:
            self.leader()

    def start_brokers(self, brokers: Sequence[Broker]) -> None:
        """In turn, because the order decides roles and ids. But a voter registers only after an election."""
        if self.mode == "vote":
            start_together(brokers)
        else:
            for broker in brokers:
                broker.start_and_wait()

    def stop(self) -> None:
        for node in reversed(self.nodes):
            if node.kind != "trmq" or node in self.controllers:
                node.kill()  # a clean stop of Apache's broker takes over 10 s; a test that needs one stops the broker itself
            elif node.running:
                node.resume()
                node.stop(10)

    def kill_all(self) -> None:
        for node in reversed(self.nodes):
            node.kill()

    # --- roles

    def wait_for_master(self, name: str = "broker-a") -> Broker:
        """Wait until the group has a master that waits for all other members."""
        members = self.members(name)

        def complete() -> Broker | None:
            ids = self._ids(members)
            master = next((broker for broker in members if ids.get(broker.port) == 0), None)
            if master is None:
                return None
            if self.mode == "controller":
                whole = self.view(name)[0:3:2] == (master.port, {broker.port for broker in members})
            elif master.kind == "trmq":
                whole = b'"haInSync":"%d"' % len(members) in call(master.port, RUNTIME_INFO, ip=master.ip)[2]
            else:
                whole = all(broker.port in ids for broker in members)
            return master if whole else None

        return wait_until(complete, f"{name} is complete", START_S)

    @property
    def elects(self) -> bool:
        return self.mode in ("vote", "controller")

    def _ids(self, members: list[Broker]) -> dict[int, int]:
        """Port -> broker id."""
        if not self.elects:
            return {broker.port: broker.setting("brokerId") for broker in members}
        registered = re.findall(rb'[{,]"?(\d+)"?:"[\w.-]+:(\d+)"', call(self.ns_port, CLUSTER_INFO)[2])
        return {int(port): int(id) for id, port in registered}

    def leader(self) -> Controller:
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
