"""The JOIN request, both sides, without I/O of its own: may this slave follow this master?

The slave sends the end of its log and a digest of its last bytes. The master gives it a token if that log is a prefix of its own.
Otherwise a former master saves its diverged tail and truncates. Any other slave waits for the operator, because it may hold acknowledged
messages that its master lost. A slave whose log ends before the master's begins is refused with `EXPIRED`, and copies everything again:
at once if both logs began in the same store, because the master has then deleted these records for its group.

Source: ref:ha#3. Upholds P-HA-1.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Literal

from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.log.base.damage import Damaged
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.store import Store
from trmq.message import StoredMessage
from trmq.wire.codes import ResponseCode
from trmq.wire.headers.replica import Join, JoinResponse

from .divergence import Records, Same
from .master_session import MasterSessions, SlaveIdentity
from .slave_session import CannotFollow, NewCopyNeeded, TruncationNeeded

Verdict = Literal["follow", "longer", "diverged", "shorter tail"]
ASK_S = 3.0
"""How long a slave waits for an answer of its master."""
TAIL_BYTES = 64 * 1024
"""A slave's digest covers at most this many bytes at the end of its log."""
TAIL_BYTES_MAX = 1 << 20
"""The master refuses a request whose digest covers more."""
RESYNC = "stop this slave and run `trmq store resync` on its data directory"
EXPIRED = ResponseCode.PULL_OFFSET_MOVED
"""The code of the refusal for a slave that fits this master, but needs records that have expired."""


def tail_digest(log: CommitLog, end: int, size: int) -> str:
    """SHA-256 of the `size` log bytes before `end`. Raises `Damaged` during a repair, so that damage does not pass for another log."""
    digest = hashlib.sha256()
    at = end - size
    while at < end:
        try:
            part = bytes(log.checked.run(at, end - at)[: end - at])
        except Damaged as damaged:
            if not damaged.is_lasting:
                raise
            # No member has these bytes, so they may be a diverged tail, which the comparison must find.
            part = log.checked.raw(at, end - at)
        digest.update(part)
        at += len(part)
    return digest.hexdigest()


# --- the slave


def join_request(config: BrokerConfig, log: CommitLog, address: str, store_id: str, since: int = 0) -> Join:
    """The slave's request. The digest covers no byte before `since`."""
    tail = min(TAIL_BYTES, log.max_phy - max(log.min_phy, since))
    return Join(
        cluster_name=config.broker_cluster_name,
        broker_name=config.broker_name,
        broker_id=config.broker_id,
        broker_addr=address,
        store_id=store_id,
        segment_size=log.segment_size,
        min_offset=log.min_phy,
        max_offset=log.max_phy,
        tail_size=tail,
        tail_digest=tail_digest(log, log.max_phy, tail),
        sync_from_last_file=config.sync_from_last_file,
    )


def truncation_for(end: int, master: str, master_end: int, common: int | None, *, was_master: bool) -> TruncationNeeded:
    """The truncation for a slave's log that ends at `end`, and equals the master's only up to `common` (None: nowhere).

    Raises `CannotFollow` if the operator must decide: a log is damaged, the logs share no record, or the slave was no master.
    """
    ends = f"this slave's log ends at offset {end}, and the log of its master at {master} ends at {master_end}"
    if common == end <= master_end:
        raise CannotFollow(
            f"{ends}, both have the record that ends at {common}, but the bytes before it differ: one of the two logs is damaged; `trmq "
            f"store check` says which (stop the broker first); if it is this slave's, {RESYNC}"
        )
    if common is None or not was_master:
        shared = "they have no record in common" if common is None else f"they are the same up to {common} only"
        if end <= master_end:  # a promotion would give up more than it saves
            raise CannotFollow(
                f"{ends}, and {shared}: each log has records that the other lacks, and the master's is at least as long; to let "
                f"this slave follow, {RESYNC}, which moves this slave's log to a separate directory and deletes nothing"
            )
        raise CannotFollow(
            f"{ends}, and {shared}: the master lacks a part of this slave's log, so make this slave the master (brokerRole, brokerId=0) "
            f"to keep that part, or {RESYNC} to give it up; if the present master becomes a slave, it moves the records that only it has "
            "out of its log, into a tail file"
        )
    return TruncationNeeded(common, f"{ends}; both are the same up to {common}", diverged=True)


def expired(end: int, low: int) -> str:
    """The reason for refusing a slave whose log ends at `end`, before the master's first offset `low`."""
    return f"the slave's log ends at {end} but the master's begins at {low}: the records between have expired"


class SlaveJoin:
    """A slave's decisions around its JOIN requests. After a truncation the driver makes a new one."""

    def __init__(self, store: Store, *, was_master: bool) -> None:
        self.records = Records(store.log)
        self.was_master = was_master
        """This store was a master's and has followed no other master since. The driver keeps this in the store's `Identity`."""
        self._store = store

    @property
    def flushes_first(self) -> bool:
        """Whether the log must be flushed before JOIN.

        The first report must be the log's end, and under SYNC_FLUSH a slave reports only flushed bytes.
        """
        return self._store.config.sync_flush

    def connected(self) -> None:
        """The master has accepted this log. The driver saves the `Identity` before it copies a record."""
        self.was_master = False

    async def truncation(
        self,
        master: str,
        low: int,
        high: int,
        same: Same,
        *,
        is_younger: bool = False,
        is_expendable: Callable[[StoredMessage], bool] = lambda record: False,
    ) -> TruncationNeeded:
        """Find where this log diverged from the master's, which reaches from `low` to `high`, and return the truncation.

        `same` asks whether the master has a record. `is_younger` says that the master has a record that is older than all records here.
        A former master gives up any diverged tail. Another slave does so only if all records of the tail are `is_expendable`.

        Raises `CannotFollow` if the operator must decide.
        """
        common = await self.records.consistent_point(same, low)
        end = self._store.max_phy
        # This former master came back with an empty store, and took messages. Its whole log has diverged.
        if common is None and self.was_master and is_younger and end <= high:
            reason = f"this former master's log has no record in common with the longer one of its master at {master}"
            return self.with_room(NewCopyNeeded(self._store.min_phy, reason))
        may_truncate = self.was_master or (common is not None and await self.records.all_from(common, is_expendable))
        return self.with_room(truncation_for(end, master, high, common, was_master=may_truncate))

    async def new_copy(self, reason: str, has_expired: Callable[[int], bool]) -> TruncationNeeded:
        """Decide that a log which ends before the master's begins is dropped and copied again.

        The two logs cannot be compared, so this one may hold what the master has lost. Therefore it raises `CannotFollow` until the
        store time of its last record `has_expired`.
        """
        last = await self.records.last()
        if not await self.records.is_last(last):
            raise CannotFollow(
                f"{reason}; this slave may have the only copy of its messages, and a damaged record hides whether they have expired; to "
                f"move them to a separate directory and copy the master's log, {RESYNC}"
            )
        if last is not None and not has_expired(await self.records.store_ms(last)):
            raise CannotFollow(
                f"{reason}; this slave may have the only copy of its messages, so it waits until they have expired (fileReservedTime) "
                f"before it replaces its log with the master's; to move them to a separate directory and copy now, {RESYNC}"
            )
        return NewCopyNeeded(self._store.max_phy, reason)

    def with_room(self, truncation: TruncationNeeded) -> TruncationNeeded:
        """Return the truncation. Raises `CannotFollow` if the disk has no room for the tail."""
        needed = self._store.max_phy - truncation.at
        _, free = self._store.disk.space("")
        if needed > free:
            raise CannotFollow(
                f"{truncation}, and the disk has no room to save the {needed} bytes that the master lacks: {free} are free, so free some "
                "space"
            )
        return truncation


# --- the master


def identity_of(join: Join) -> SlaveIdentity:
    return SlaveIdentity(join.broker_id, join.broker_addr, join.store_id, join.sync_from_last_file)


def answer_join(
    sessions: MasterSessions, join: Join, ip: str, refused: Callable[[str, str], None], log_id: str = "", lacks_from: int | None = None
) -> JoinResponse:
    """Decide on a slave's JOIN, and give it a token if it may follow.

    `refused` gets the slave's name and the reason of each refusal. `log_id` names the store in which this log began. `lacks_from` is the
    start of the group's log, if this master's log begins later.

    Raises `RemoteProtocolError` if the slave does not fit.
    """
    log = sessions.log
    name = f"{join.broker_addr} (id {join.broker_id})"
    if complaint := sessions.dismissed or _wrong_settings(sessions, join) or _wrong_offsets(join):
        refused(name, complaint)
        raise RemoteProtocolError(complaint, ResponseCode.NO_PERMISSION)
    # This master never had the records at the slave's end. They have not expired, so the slave must keep its log.
    if lacks_from is not None and lacks_from < join.max_offset < log.min_phy:
        refused(
            name,
            complaint
            := f"the slave's log ends at {join.max_offset}, and this master lacks the records between that offset and {log.min_phy}",
        )
        raise RemoteProtocolError(complaint, ResponseCode.NO_PERMISSION)
    if 0 < join.max_offset < log.min_phy:
        refused(name, complaint := expired(join.max_offset, log.min_phy))
        # Both logs began in the same store, so the group has deleted the slave's records. The slave may drop them at once.
        if join.log_id == log_id:
            return JoinResponse("outlived", 0, log.min_phy, log.max_phy)
        raise RemoteProtocolError(complaint, EXPIRED)
    verdict = may_follow(log, join)
    # The slave may still have records that were given up here. It compares only the bytes after them.
    if verdict == "diverged" and (since := _after_placeholders(log, join)) is not None:
        return JoinResponse("shorter tail", 0, since, log.max_phy)
    if verdict in ("longer", "diverged"):
        differ = "" if verdict == "longer" else ", but their bytes differ"
        ends = f"the slave's log ends at offset {join.max_offset}, the master's at {log.max_phy}{differ}"
        outlook = "; after an election that is usual, and the slave removes these records by itself" if sessions.config.elects else ""
        refused(name, f"the slave has records that the master lacks, so its log is not a copy of the master's ({ends}){outlook}")
    token = sessions.admit(identity_of(join), ip) if verdict == "follow" else 0
    if token:
        sessions.slave_begins_at(join.min_offset)
    may_copy = bool(token) and _may_copy(sessions, join) and lacks_from is None
    return JoinResponse(verdict, token, log.min_phy, log.max_phy, log_id=log_id, lacks_from=lacks_from, may_copy=may_copy or None)


def _may_copy(sessions: MasterSessions, join: Join) -> bool:
    """Whether this slave may leave to get the older records into its log, because another slave has all its records.

    It also keeps `sessions.begins` up to date. A slave that may leave is left out there until it joins again. Otherwise two
    slaves could each leave because the other has the log. A slave of an earlier release drops its log when it leaves.
    """
    admitted = {slave.broker_id for slave in sessions.admitted()} - {join.broker_id}
    sessions.begins = {one: start for one, start in sessions.begins.items() if one in admitted}
    if join.wants_copy and sessions.log.min_phy < join.min_offset and sessions.has_replica(join.min_offset, join.max_offset):
        return True
    if join.max_offset or not join.sync_from_last_file:
        sessions.begins[join.broker_id] = join.min_offset
    return False


def may_follow(log: CommitLog, join: Join) -> Verdict:
    """Compare the slave's tail with the master's log. After "shorter tail" the slave asks again with the bytes from `log.min_phy` on."""
    end = join.max_offset
    size = join.tail_size
    if end > log.max_phy:
        return "longer"
    if end <= log.min_phy or not size:
        return "follow"
    if end - size < log.min_phy:
        return "shorter tail"
    return "follow" if tail_digest(log, end, size) == join.tail_digest else "diverged"


def _after_placeholders(log: CommitLog, join: Join) -> int | None:
    """The end of the last placeholder in the slave's tail, if the slave has records after it."""
    try:
        since = log.checked.end_of_placeholders(join.max_offset - join.tail_size, join.max_offset)
    except Damaged:
        return None
    return since if since is not None and since < join.max_offset else None


def _wrong_settings(sessions: MasterSessions, join: Join) -> str | None:
    """Why the slave's settings do not fit this master, or None."""
    for key, ours, theirs in (
        ("brokerClusterName", sessions.config.broker_cluster_name, join.cluster_name),
        ("brokerName", sessions.config.broker_name, join.broker_name),
        ("mappedFileSizeCommitLog", sessions.log.segment_size, join.segment_size),
    ):
        if ours != theirs:
            return f"the slave's {key} is {theirs}, this master's {ours}: set {key}={ours} on the slave"
    if join.broker_id <= 0:
        return f"a slave needs a brokerId above 0, it has {join.broker_id}"
    other = sessions.connected(join.broker_id)
    if other is not None and other.store_id != join.store_id and other.address == join.broker_addr:
        return (
            f"the master still counts the former broker at {other.address} as connected: if the new broker replaces it, wait some "
            "seconds; otherwise stop one of the two"
        )
    if other is not None and (other.store_id, other.address) != (join.store_id, join.broker_addr):
        return (
            f"brokerId={join.broker_id} is in use by the slave at {other.address}: if the new slave replaces that one, wait until the "
            "master has dropped the old connection; otherwise give the new slave another brokerId"
        )
    return None


def _wrong_offsets(join: Join) -> str | None:
    """Why the numbers in the request are impossible, or None."""
    if not 0 <= join.tail_size <= TAIL_BYTES_MAX or join.max_offset < 0:
        return f"it says that its log ends at {join.max_offset} with a tail of {join.tail_size} bytes"
    return None
