"""trmq's name server beside Apache's: the order of a route, and the list of broker groups."""

from __future__ import annotations

import json
from pathlib import Path

import trio

import trmq
from process.rig.cluster import Cluster
from process.server import Peer
from support.waiting import wait_until
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import DataVersion, RegisterBrokerBody, TopicConfig, TopicConfigSerializeWrapper
from trmq.wire.codes import RequestCode
from trmq.wire.roster import ROSTER

NAMES = sorted([*(f"broker-{letter}" for letter in "abcdefghijklmnopqrstuvwxyz"), "RaftNode00", "RaftNode01", "Aa", "BB"])
"""Java's table grows twice for them. They register in this order, which trmq takes for names in one bucket."""


def orders_of_queues(group: Cluster) -> list[list[str]]:
    """The route's order after each further broker group has registered."""
    table = TopicConfigSerializeWrapper(DataVersion(1), topic_config_table={topic: TopicConfig(topic, 4, 4) for topic in "TU"})
    body, orders = encode_body(RegisterBrokerBody(topic_config_serialize_wrapper=table), quoted_keys=True), []
    with group.start(), Peer(group.ns_ports[0]) as peer:
        for port, name in enumerate(NAMES, 1):
            addresses = dict.fromkeys(("brokerAddr", "haServerAddr"), f"127.0.0.1:{port}")
            fields = {"clusterName": "C", "brokerName": name, "brokerId": "0", "compressed": "false"}
            assert peer.ask(RequestCode.REGISTER_BROKER, fields | addresses, body).code == 0
            route = peer.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T", "acceptStandardJsonOnly": "true"})
            orders.append([one["brokerName"] for one in json.loads(route.body)["queueDatas"]])
    return orders


def test_a_route_lists_its_queues_in_apaches_order(tmp_path: Path, java_home: Path) -> None:
    assert orders_of_queues(Cluster("trmq", tmp_path / "trmq", groups=0)) == orders_of_queues(
        Cluster("apache", tmp_path / "apache", groups=0)
    )


def test_apaches_name_server_keeps_a_group_that_is_down_over_a_restart(tmp_path: Path, java_home: Path) -> None:
    async def addresses() -> dict[str, dict[int, str]]:
        async with trmq.connect(group.name_server) as mq:
            return {name: one.broker_addrs for name, one in (await mq.admin.name_servers.roster()).groups.items()}

    group = Cluster("apache", tmp_path / "g", groups=0)
    broker = group.add("b", "trmq", brokerName="b")
    with group.start():
        with Peer(group.ns_ports[0]) as peer:
            wait_until(lambda: peer.ask(RequestCode.GET_KV_CONFIG, {"namespace": ROSTER, "key": "b"}).code == 0, "b is listed", 60)
        broker.stop(10)
        group.name_servers[0].stop(30)
        group.start_name_servers()
        assert trio.run(addresses) == {"b": {}}
