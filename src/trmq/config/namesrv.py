"""`NamesrvConfig`: every key of a name server that trmq supports, with Apache 5.4.0's defaults (but bound to loopback)."""

from __future__ import annotations

import attrs

from . import fields as f
from .controller import ControllerConfig


@attrs.frozen(kw_only=True)
class NamesrvConfig(ControllerConfig):
    bind_address: str = f.text("127.0.0.1", "address to listen on")
    listen_port: int = f.whole(9876, "port for clients and brokers; 0 picks a free port", 0, 65535)
    kv_config_path: str = f.path(
        "", "file of the KV configuration, in the name server's directory; only the file name of a path counts; empty: kvConfig.json"
    )
    config_store_path: str = f.path(
        "",
        "file that saves the changes by admin commands, in the name server's directory; only the file name of a path counts; "
        "empty: updated-config.json",
    )
    order_message_enable: bool = f.flag(False, "put orderTopicConf into route answers")
    return_order_topic_config_to_broker: bool = f.flag(True, "tell brokers which topics are ordered")
    support_acting_master: bool = f.flag(
        False, "if a group of Apache's brokers with enableSlaveActingMaster has no master, show the slave with the lowest id as its master"
    )
    balancer_addresses: str = f.group_endpoints(
        "routes contain these load balancers in place of the brokers of a broker group: a=host:port;b=host:port"
    )
    notify_min_broker_id_changed: bool = f.flag(
        False, "notify the brokers of a broker group when the lowest broker id in the group changes"
    )
    enable_all_topic_list: bool = f.flag(True, "answer requests for the list of all topics")
    enable_topic_list: bool = f.flag(True, "answer requests for the topics of one cluster, and for the lists of unit topics")
    need_wait_for_service: bool = f.flag(False, "answer each request for a route with 'not ready' for a while after the start")
    wait_seconds_for_service: int = f.whole(45, "seconds for which needWaitForService applies")
    delete_topic_with_broker_registration: bool = f.flag(
        False, "delete the routes of topics that a master no longer registers, if it has fewer than 10,000 topics and no static topic"
    )
    config_black_list: str = f.text(
        "configBlackList;configStorePath;kvConfigPath", "settings that no admin command may change, separated by ';'"
    )
    broker_timeout_ms: int = f.whole(120_000, "heartbeat timeout in ms for brokers that do not send their own", 1, f.LONG_MAX)
    enable_controller_in_namesrv: bool = f.flag(False, "run a controller in this process, with the settings of a controller")

    @property
    def balancers(self) -> dict[str, str]:
        """The address of each group's balancer, by brokerName."""
        return f.parse_group_endpoints(self.balancer_addresses)
