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
    """The ids of the brokers that have every acknowledged message. Body of 1001 and 1008, and of the answers to 1001, 1003 and 1004."""

    sync_state_set: list[Int64] = field(default_factory=list)
    sync_state_set_epoch: Int32 = 0


class ElectedMaster(Body):
    """Body of the answer to 1002 (Java: ElectMasterResponseBody). With code 2011, Apache leaves out the group."""

    sync_state_set: list[Int64] = field(default_factory=list)
    broker_member_group: MemberGroup | None = None


class ReplicaIdentity(Body):
    """One broker in the answer to 1006."""

    broker_name: str = ""
    broker_id: Int64 = 0
    broker_address: str = ""
    alive: bool = False


class ReplicasInfo(Body):
    """One broker group in the answer to 1006."""

    master_broker_id: Int64 | None = None
    master_address: str | None = None
    master_epoch: Int32 = 0
    sync_state_set_epoch: Int32 = 0
    in_sync_replicas: list[ReplicaIdentity] = field(default_factory=list)
    not_in_sync_replicas: list[ReplicaIdentity] = field(default_factory=list)


class BrokerReplicasInfo(Body):
    """Body of the answer to 1006, by broker name. Unknown names are left out."""

    replicas_info_table: dict[str, ReplicasInfo] = field(default_factory=dict)


class EpochEntry(Body):
    """The part of the log that one master wrote."""

    epoch: Int32
    start_offset: Int64
    end_offset: Int64 = OPEN_END


class EpochEntryCache(Body):
    """Body of a broker's answer to 1007. That request has no fields."""

    cluster_name: str = ""
    broker_name: str = ""
    broker_id: Int64 = 0
    epoch_list: list[EpochEntry] = field(default_factory=list)
    max_offset: Int64 = 0
