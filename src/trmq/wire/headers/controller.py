"""Headers between brokers, admin tools and the controller. The heartbeat (904) is `route.BrokerHeartbeat`, one-way to every controller.

A broker id here is the id that the controller gave (1 or more). It stays the same when the broker becomes master. Every request but 904 and
1005 must go to the controllers' leader; the others answer 2007. `invoke_time` is the sender's wall clock in ms. Apache's jRaft controller
judges by it which brokers are alive, so a broker must set it.

Source: ref:ha#5.1.
"""

from __future__ import annotations

import re

from .base import Header, Int32, Int64


class AlterSyncStateSet(Header):
    """CONTROLLER_ALTER_SYNC_STATE_SET (1001), master to controller. The body is a `SyncStateSet` with the new members and the *current*
    epoch of the set."""

    broker_name: str
    master_broker_id: Int64
    master_epoch: Int32
    invoke_time: Int64 | None = None


class AlterSyncStateSetResponse(Header):
    """Answer to CONTROLLER_ALTER_SYNC_STATE_SET (1001). The body is the new `SyncStateSet`."""

    new_sync_state_set_epoch: Int32 = 0


class ElectMaster(Header):
    """CONTROLLER_ELECT_MASTER (1002). With `designate_elect`, only `broker_id` may win. Without it, `broker_id` is the broker that asks, or
    -1."""

    cluster_name: str = ""
    broker_name: str = ""
    broker_id: Int64 = -1
    designate_elect: bool = False
    invoke_time: Int64 | None = None
    trmq_awaits: Int32 | None = None
    """For how many stores the group's first election is to wait. The heartbeat has this field too, but may come later.

    With 0, the first election waits for no store, whatever others report.
    """


class ElectMasterResponse(Header):
    """Answer to CONTROLLER_ELECT_MASTER (1002), with code 0 or 2011 (the master stays). The body is an `ElectedMaster`."""

    master_broker_id: Int64 | None = None
    master_address: str | None = None
    master_epoch: Int32 | None = None
    sync_state_set_epoch: Int32 | None = None


class RegisterToController(Header):
    """CONTROLLER_REGISTER_BROKER (1003): a broker that has an id gives its address.

    Send it only at the broker's start, and repeat it only until it succeeds. To trmq's controller, a master that registers has restarted,
    and its epoch ends.
    """

    cluster_name: str
    broker_name: str
    broker_id: Int64
    broker_address: str
    invoke_time: Int64 | None = None
    trmq_store: str | None = None
    """The random id of the broker's store."""
    trmq_max_offset: Int64 | None = None
    """The end of its log."""
    trmq_rebooted: bool | None = None
    """A power cut may have shortened its log."""


class RegisterToControllerResponse(Header):
    """Answer to CONTROLLER_REGISTER_BROKER (1003). It names the master only if that is alive. The body is a `SyncStateSet`."""

    cluster_name: str | None = None
    broker_name: str | None = None
    master_broker_id: Int64 | None = None
    master_address: str | None = None
    master_epoch: Int32 | None = None
    sync_state_set_epoch: Int32 | None = None


class GetReplicaInfo(Header):
    """CONTROLLER_GET_REPLICA_INFO (1004)."""

    broker_name: str


class GetReplicaInfoResponse(Header):
    """Answer to CONTROLLER_GET_REPLICA_INFO (1004). A group without a master has only the epoch. The body is a `SyncStateSet`.

    `trmqAlive` lists the live trmq brokers of that set, as in `1;3`. `trmqAddresses` says where each trmq broker of the
    group is, as in `1-host:port;3-host:port`.
    """

    master_broker_id: Int64 | None = None
    master_address: str | None = None
    master_epoch: Int32 | None = None
    trmq_alive: str | None = None
    trmq_addresses: str | None = None

    def address_of(self, id: int) -> str | None:
        """The address of the broker with this id, or None if the answer does not have it."""
        if id == self.master_broker_id:
            return self.master_address
        found = re.search(rf"(?:^|;){id}-([^;]+)", self.trmq_addresses or "")
        return found[1] if found else None

    @property
    def ids_by_address(self) -> dict[str, int]:
        """The id of each trmq broker, by its address. A broker whose store was wiped may have had several ids. The latest one counts."""
        found = re.findall(r"(?:^|;)([0-9]{1,10})-([^;]+)", self.trmq_addresses or "")
        return {address: int(id) for id, address in sorted(found, key=lambda pair: int(pair[0]))}

    @property
    def alive_ids(self) -> frozenset[int]:
        return frozenset(map(int, re.findall(r"[0-9]{1,10}", (self.trmq_alive or "")[:1024])))


class GetControllerMetadataResponse(Header):
    """Answer to CONTROLLER_GET_METADATA_INFO (1005), which has no fields. Every controller answers. `peers` is
    `n0:host:port;n1:host:port;`."""

    group: str | None = None
    controller_leader_id: str | None = None
    controller_leader_address: str | None = None
    is_leader: bool = False
    peers: str | None = None
    awaited: str | None = None
    """trmq only: the nodes that a controller with an empty folder must still hear from before it votes."""


class NotifyBrokerRoleChanged(Header):
    """NOTIFY_BROKER_ROLE_CHANGED (1008), controller to broker, one-way, on a connection to the broker's own port. The body is a
    `SyncStateSet`."""

    master_address: str | None = None
    master_epoch: Int32 | None = None
    sync_state_set_epoch: Int32 | None = None
    master_broker_id: Int64 | None = None


class CleanBrokerData(Header):
    """CLEAN_BROKER_DATA (1011): forget the ids in `broker_controller_ids_to_clean` (`1;2`), or else the whole group."""

    broker_name: str
    cluster_name: str | None = None
    broker_controller_ids_to_clean: str | None = None
    is_clean_living_broker: bool = False
    invoke_time: Int64 | None = None


class GetNextBrokerId(Header):
    """CONTROLLER_GET_NEXT_BROKER_ID (1012). With `trmqAddress`, trmq's controller may answer with the id of the dead broker at that
    address."""

    cluster_name: str
    broker_name: str
    trmq_address: str | None = None


class GetNextBrokerIdResponse(Header):
    """Answer to CONTROLLER_GET_NEXT_BROKER_ID (1012). The id is not reserved: 1013 takes it."""

    next_broker_id: Int64
    cluster_name: str | None = None
    broker_name: str | None = None


class ApplyBrokerId(Header):
    """CONTROLLER_APPLY_BROKER_ID (1013). `register_check_code` is `address;ms`. A repeated request with the same code succeeds again."""

    cluster_name: str
    broker_name: str
    applied_broker_id: Int64
    register_check_code: str


class ApplyBrokerIdResponse(Header):
    """Answer to CONTROLLER_APPLY_BROKER_ID (1013)."""

    cluster_name: str | None = None
    broker_name: str | None = None


class RaftMessage(Header):
    """TRMQ_RAFT_MESSAGE (31020), trmq only, one-way. The sender names its group and its peer list, so that the receiver can compare them
    with its own. The body is a message of `trmq.raft` in MessagePack. With `changed`, the list comes from the sender's log. A voter adds
    its `View` as JSON."""

    group: str
    peers: str
    sender: str
    changed: bool | None = None
    view: str | None = None


class ChangeControllers(Header):
    """TRMQ_CHANGE_CONTROLLERS (31022), trmq only: the new value of controllerDLegerPeers, with one member more or less."""

    peers: str
