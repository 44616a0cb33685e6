"""What `trmq serve --groups` derives for each group, and which ports and numbers it objects to."""

from __future__ import annotations

import pytest

from trmq.cli.servers.group_keys import refuse_port_conflicts
from trmq.cli.servers.serve_groups import plan_groups
from trmq.cli.servers.server_options import parse_options
from trmq.common.group_counts import GROUP_COUNT_FIELD, count_difference
from trmq.config import BrokerConfig, load_broker
from trmq.errors import ConfigError

VOTER = "--voter n0 --voters n0-127.0.0.3:40911;n1-127.0.0.4:40911;n2-127.0.0.5:40911"


def config_of(*words: str) -> BrokerConfig:
    return load_broker(flags=parse_options("serve", words).flags).config


def brokers(line: str, count: int) -> list[BrokerConfig]:
    """The configurations as the brokers' processes read them."""
    words = ["--broker-name", "a", "--store", "/data", *line.split()]
    return [config_of(*node.arguments[1:]) for node in plan_groups(config_of(*words), parse_options("serve", words), count, None)]


def test_each_group_votes_under_its_own_name_and_at_its_own_ports() -> None:
    first, _, third = brokers(f"{VOTER} --standbys n3-far-away:500;n4-[::1]:600 --set dLegerGroup=v --set announcedHaPort=700", 3)
    assert (first.broker_name, first.dleger_group, first.dleger_peers) == ("a", "v", VOTER.split()[-1])
    assert (third.broker_name, third.dleger_group, third.dleger_peers) == ("a-g3", "v-g3", first.dleger_peers.replace("40911", "40931"))
    assert (third.standby_peers, third.announced_ha_port, third.dleger_self_id) == ("n3-far-away:520;n4-[::1]:620", 720, "n0")
    assert (first.master_spread_number, third.master_spread_number) == (1, 3)


def test_a_slave_follows_the_master_of_its_own_group() -> None:
    _, second = brokers("--role slave --broker-id 1 --set haMasterAddress=127.0.0.3:10912", 2)
    assert (second.ha_master_address, second.broker_id) == ("127.0.0.3:10922", 1)


def test_a_further_group_changes_no_other_and_does_not_take_the_grpc_endpoint() -> None:
    line = f"{VOTER} --grpc-port 8081"
    assert brokers(line, 3)[:2] == brokers(line, 2)
    assert [config.grpc_server_port for config in brokers(line, 3)] == [8081, -1, -1]


@pytest.mark.parametrize(
    ("line", "count", "words"),
    [
        ("--set haListenPort=10931", 3, "haListenPort of group 1 and listenPort of group 3"),
        ("--grpc-port 10919", 2, "--grpc-port and the VIP port"),
        ("--voter n0 --voters n0-127.0.0.3:10922", 2, "n0 of group 1 and haListenPort of group 2"),
        (f"{VOTER} --standbys n3-127.0.0.4:40921", 2, "n3 of group 1 and dLegerPeers port of n1 of group 2"),
        (f"{VOTER} --standbys n3-127.0.0.6:65530", 2, "ports end at 65535"),
        (f"{VOTER} --remoting-port 9900 --grpc-port 8081 --metrics-port 5557", 51, "the proxy's 20 ports"),
    ],
)
def test_ports_are_refused_from_the_first_group_that_has_no_room(line: str, count: int, words: str) -> None:
    config = config_of(*line.split())
    refuse_port_conflicts(config, count - 1, None)
    with pytest.raises(ConfigError, match=words):
        refuse_port_conflicts(config, count, None)


def test_machines_differ_only_by_what_they_report() -> None:
    four, six, plain = {GROUP_COUNT_FIELD: "4"}, {GROUP_COUNT_FIELD: "6"}, {"commitLogMaxOffset": "0"}
    assert "(4 at x, z; 6 at y)" in count_difference({"x": four, "y": six, "z": four}, elects=False)
    assert "(4 at x; 1 at y)" in count_difference({"x": four, "y": plain}, elects=True)
    assert not count_difference({"x": four, "y": plain}, elects=False)
    assert not count_difference({"x": four, "down": {}}, elects=True)
