"""JSON bodies between brokers, admin tools and the controller. The request body of 1006 is a plain list of broker names.

Source: ref:ha#5.1.
"""

from __future__ import annotations

from msgspec import field

from trmq.wire.headers.base import Int32, Int64

from .base import Body
from .route import MemberGroup

OPEN_END = (1 << 63) - 1
"""The end offset of an epoch that has not ended."""


class SyncStateSet(Body):
    """The ids of the brokers that have every acknowledged message.

    It is the body of CONTROLLER_ALTER_SYNC_STATE_SET (1001) and of NOTIFY_BROKER_ROLE_CHANGED (1008). It is also in the answers to 1001, to
    CONTROLLER_REGISTER_BROKER (1003) and to CONTROLLER_GET_REPLICA_INFO (1004).
    """

    sync_state_set: list[Int64] = field(default_factory=list)
    sync_state_set_epoch: Int32 = 0


class ElectedMaster(Body):
    """Answer to CONTROLLER_ELECT_MASTER (1002). In Java: ElectMasterResponseBody.

    With the code CONTROLLER_MASTER_STILL_EXIST (2011), Apache leaves out the group.
    """

    sync_state_set: list[Int64] = field(default_factory=list)
    broker_member_group: MemberGroup | None = None


class ReplicaIdentity(Body):
    """One broker in the answer to CONTROLLER_GET_SYNC_STATE_DATA (1006)."""

    broker_name: str = ""
    broker_id: Int64 = 0
    broker_address: str = ""
    alive: bool = False


class ReplicasInfo(Body):
    """One broker group in the answer to CONTROLLER_GET_SYNC_STATE_DATA (1006)."""

    master_broker_id: Int64 | None = None
    master_address: str | None = None
    master_epoch: Int32 = 0
    sync_state_set_epoch: Int32 = 0
    in_sync_replicas: list[ReplicaIdentity] = field(default_factory=list)
    not_in_sync_replicas: list[ReplicaIdentity] = field(default_factory=list)


class BrokerReplicasInfo(Body):
    """Body of the answer to CONTROLLER_GET_SYNC_STATE_DATA (1006), by broker name. Unknown names are left out."""

    replicas_info_table: dict[str, ReplicasInfo] = field(default_factory=dict)


class EpochEntry(Body):
    """The part of the log that one master wrote."""

    epoch: Int32
    start_offset: Int64
    end_offset: Int64 = OPEN_END


class EpochEntryCache(Body):
    """Body of a broker's answer to GET_BROKER_EPOCH_CACHE (1007). That request has no fields."""

    cluster_name: str = ""
    broker_name: str = ""
    broker_id: Int64 = 0
    epoch_list: list[EpochEntry] = field(default_factory=list)
    max_offset: Int64 = 0
