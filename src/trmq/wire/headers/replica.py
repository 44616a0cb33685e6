"""Headers of the requests that trmq adds to Apache's protocol. An Apache broker answers them with "not supported".

A slave joins before it opens its HA connection, because the HA protocol can neither identify a slave nor explain a refusal.
"""

from __future__ import annotations

from typing import Literal

from .base import Header, Int32, Int64


class Join(Header):
    """TRMQ_JOIN (31001), slave to master. Offsets are those of the slave's log; `tail_digest` is the SHA-256 (hex) of its last `tail_size`
    bytes."""

    cluster_name: str
    broker_name: str
    broker_id: Int64
    broker_addr: str
    store_id: str
    segment_size: Int64
    min_offset: Int64
    max_offset: Int64
    tail_size: Int64 = 0
    tail_digest: str = ""
    sync_from_last_file: bool = False
    log_id: str | None = None
    """The store in which the slave's log began. A slave that may have records of its own sends none."""
    wants_copy: bool | None = None
    """The slave lacks older records of the group, and would leave for a while to get them into its log."""
    is_whole: bool | None = None
    """This was the master of a manual pair, and its log has lost nothing since."""


class JoinResponse(Header):
    """Answer to TRMQ_JOIN (31001). The offsets refer to the master's log. The `verdict` is one of these:

    * "follow": the slave may copy. It sends `token` first on the HA port.
    * "longer" or "diverged": its log is not a copy of the master's.
    * "shorter tail": the master lacks some of the compared bytes. The slave compares again, from `min_offset` on.
    * "outlived": the slave has the same `log_id`, and its records are deleted here.

    Other problems get an error answer.
    """

    verdict: str
    token: Int64 = 0
    min_offset: Int64 = 0
    max_offset: Int64 = 0
    parted_at: Int64 | None = None
    """Where the master's log diverges from the previous master's, if consumers may have read beyond that offset."""
    ha_address: str = ""
    log_id: str = ""
    """The store in which the log began."""
    lacks_from: Int64 | None = None
    """The start of the group's log, if the master's begins later."""
    may_copy: bool | None = None
    """The answer to `wants_copy`. Another slave has all records of this one, so the group can do without it."""
    whole_below: Int64 | None = None
    """From earlier releases: `parted_at` without the promotions that have lost nothing, if that is higher."""
    divergences: str | None = None
    """The master's recorded divergences, as a JSON list. Slaves of earlier releases read only `parted_at`."""
    records_all: bool | None = None
    """The log has each change of this master's tables, unless a notice says otherwise."""


class MetadataChanged(Header):
    """TRMQ_METADATA_CHANGED (31002), master to slave: the table kept in `path` (config/topics.json and the like) changed. One-way, unless
    the master wants to know when the slave has saved the change. It adds the end of its log, and whether it is `leaving` its role."""

    path: str
    log_end: Int64 | None = None
    leaving: bool | None = None
    recorded_below: Int64 | None = None
    """The records below this log offset have the change. Without it, the slave must copy the table."""


class ChargeRate(Header):
    """TRMQ_CHARGE_RATE (31009), slave to master: the slave has delivered `messages` to a consumer group that is limited to `rate`.

    The master accepts it only on the connection of that slave's JOIN, and only while the slave is connected to the HA port.
    """

    consumer_group: str
    rate: Int64
    messages: Int64


class ChargeRateResponse(Header):
    """Answer to TRMQ_CHARGE_RATE (31009): the slave must deliver nothing to that consumer group for `wait_ms`."""

    wait_ms: Int64


class ChangeRole(Header):
    """TRMQ_CHANGE_ROLE (31003), operator to broker: serve with this role and id. The broker answers, then closes all connections and
    changes."""

    broker_role: str
    broker_id: Int64


class ChangeVoters(Header):
    """TRMQ_CHANGE_VOTERS (31023), operator to the master of a vote: the new value of dLegerPeers, with one voter more or less."""

    peers: str


class SwitchVoters(Header):
    """TRMQ_SWITCH_VOTERS (31025) to the master, and TRMQ_FORCE_VOTERS (31026) to one of the new voters.

    `voters` has the ids of the new voters, separated by commas. `generation` is the highest that is known.
    """

    voters: str
    generation: Int32 | None = None


class TransferMaster(Header):
    """TRMQ_TRANSFER_MASTER (31004), operator to an elected master: let the slave with this broker id take over.

    A master with a masterSpreadNumber also accepts its own id. The spread then leaves the role with it, until its epoch ends.
    """

    broker_id: Int64


class ReadLog(Header):
    """TRMQ_READ_LOG (31006), between two members of a group. It asks for about `size` bytes of records from log offset `offset` on."""

    cluster_name: str
    broker_name: str
    offset: Int64
    size: Int64


class ReadLogResponse(Header):
    """Answer to TRMQ_READ_LOG (31006). The `verdict` is one of these:

    copy      the body has sound records of one segment, all of this `epoch` (0 without elections)
    expired   the member's log begins after these records
    vanished  its files up to these records are gone, and it waits for their repair
    lacks     the member has not got them
    damaged   its own copy is damaged, up to log offset `damage_end` (0 until it has measured the place)

    `member` is the member's own address. It may have been asked at another one.
    """

    verdict: Literal["copy", "expired", "vanished", "lacks", "damaged"]
    epoch: Int64 = 0
    is_master: bool = False
    damage_end: Int64 = 0
    member: str = ""
