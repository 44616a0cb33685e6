"""`trmq/role.json`: the broker that owns a store, and its last role. Apache ignores this file.

The store id distinguishes two stores with the same broker id. The role matters when a slave's log is longer than its master's. A former
master may save the extra tail to a file and truncate. A former slave may not, because its master has lost data.

    {"role": "SLAVE", "clusterName": …, "brokerName": …, "brokerId": …, "storeId": …, "offsetsFollowLog": true,
     "bootId": …, "partedAt": 8192, "partedMs": …, "beganEmpty": false, "stoodBack": false, "catchesUp": false}

* `offsetsFollowLog`: the consumer offsets never became durable before their messages.
* `notesRemovals`: removed queues are in `trmq/deleted-topics.json`. Earlier versions did not note them.
* `bootId` shows whether the machine has rebooted. Only then can a crash have lost the end of the log.
* `partedAt`: the log offset beyond which consumers may have read another log. `partedMs` is the time at which it was noted. For a while,
  neither a restart nor another failover raises this offset.
* `beganEmpty`: `partedAt` was noted when the store was created. An earlier log was lost with its disk, and consumers that started later
  have read only this log.
* `stoodBack`: this was a master's store, then another broker was the master, and this store has not followed it yet.
* `logId`: the store in which this log began, if that is another one.
* `catchesUp`: under elections, the broker may not have copied again yet what an unclean stop has lost.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from trmq.config import BrokerConfig
from trmq.errors import DiskFull, RemoteProtocolError, StoreMismatch
from trmq.host import Host
from trmq.log.base.config_file import load_json_text, persist
from trmq.wire.bodies import Body, decode_body, encode_body

from .metadata import Metadata

PATH = "trmq/role.json"
CLEAN = ("clean", "new", "apache-clean")
"""The results of recovery that mean that the log lost nothing."""
DOUBT_MS = 600_000
"""How long `partedAt` applies. Clients look for a new master every 30 s, but some are offline for longer."""
EMPTY_DOUBT_MS = 60_000
"""How long `partedAt` applies to a new store. Most new stores replace no older one, so a restart should not affect consumers."""


class Identity(Body):
    """The content of the file. `role` is the value of brokerRole, or "" if no role was saved yet."""

    role: str = ""
    cluster_name: str = ""
    broker_name: str = ""
    broker_id: int = 0
    store_id: str = ""
    offsets_follow_log: bool = False
    notes_removals: bool = False
    boot_id: str = ""
    parted_at: int = 0
    parted_ms: int = 0
    began_empty: bool = False
    stood_back: bool = False
    catches_up: bool = False
    log_id: str = ""

    @property
    def was_master(self) -> bool:
        return self.role.endswith("_MASTER")

    @property
    def takes_over(self) -> bool:
        """Whether another broker was the master before this one."""
        return self.role == "SLAVE" or self.stood_back

    def renamed(self, config: BrokerConfig) -> str | None:
        """A warning if the store last served under another brokerName."""
        if self.broker_name in ("", config.broker_name):
            return None
        return (
            f"this store belonged to broker {self.broker_name}, and now serves as {config.broker_name}: clients see other queues, so "
            "broadcasting consumers lose their offsets, and earlier recall handles and transactions name a broker that is gone; "
            f"to undo this, set brokerName={self.broker_name} (the default is the host's name, which changes with a container)"
        )

    def in_role(self, config: BrokerConfig, boot_id: str, *, stands_back: bool) -> Identity:
        """The identity of this store in the configured role. A former master that `stands_back` keeps its old role."""
        if stands_back:
            return replace(self, stood_back=True, notes_removals=True)
        place = config.broker_role, config.broker_cluster_name, config.broker_name, config.broker_id, self.store_id
        return Identity(
            *place,
            offsets_follow_log=True,
            notes_removals=True,
            boot_id=boot_id,
            parted_at=self.parted_at,
            parted_ms=self.parted_ms,
            began_empty=self.began_empty,
            catches_up=self.catches_up,
            log_id=self.log_id,
        )

    def may_lack(self, host: Host, how: str) -> bool:
        """Whether consumers may have read more than this new master's log holds. `how` is the last stop, as recovery reports it."""
        return self.takes_over or how == "new" or (how not in CLEAN and (not host.boot_id or self.boot_id != host.boot_id))

    def follow(self, parted_at: int | None, now_ms: int) -> bool:
        """Copy `partedAt` from the master, and return whether it changed. This slave may be promoted before the consumers of an older log
        have reconnected. The period starts again, because a second loss keeps the offset of the first."""
        if parted_at is None and not self.parted_ms:
            return False
        self.parted_at, self.parted_ms, self.began_empty = (0, 0, False) if parted_at is None else (parted_at, now_ms, False)
        return True

    def part(self, now: int, end: int, *, lacks: bool, is_new: bool, stored_ms: int) -> bool:
        """Set `partedAt` if this log, which ends at `end`, `lacks` messages that consumers may have read. Returns whether it applies.

        `stored_ms` is the time of the last record. The time since then does not count between two losses: the group may have been down."""
        self.parted_ms = min(self.parted_ms, now)  # if the clock was set back, the period starts again
        recently = now - self.parted_ms < (EMPTY_DOUBT_MS if self.began_empty else DOUBT_MS)
        if lacks:
            recently |= bool(self.parted_ms) and not self.began_empty and stored_ms - self.parted_ms < DOUBT_MS
            self.parted_at, self.parted_ms = min(self.parted_at, end) if recently else end, now
            self.began_empty = is_new
            return True
        return recently


def load_identity(host: Host) -> Identity:
    """Read the file. A store without an id gets a new one."""
    try:
        text = load_json_text(host.disk, PATH)
        found = Identity() if text is None else decode_body(text, Identity)
    except RemoteProtocolError as error:
        raise StoreMismatch(f"{PATH} in the store cannot be read: {error}; move it away to start without it") from None
    if not found.store_id:
        found.store_id = f"{host.random.getrandbits(96):024x}"
    return found


async def save_identity(
    host: Host, identity: Identity, config: BrokerConfig, metadata: Metadata, *, stands_back: bool = False, changed: bool = False
) -> Identity:
    """Save the configured role durably, unless the file has it already. On a full disk the file is written later, after the role's tables,
    because only a running broker can free space. `stands_back` sets `stoodBack` and keeps the old role. `changed` means that `identity` is
    newer than the file."""
    wanted = identity.in_role(config, host.boot_id, stands_back=stands_back)
    if changed or identity != wanted or not host.disk.exists(PATH):
        await _write(host, metadata, encode_body(wanted))
    return wanted


async def _write(host: Host, metadata: Metadata, text: bytes) -> None:
    await metadata.write_or_wait()  # tables first: otherwise a crash could leave two masters with the same state version
    if not metadata.full and PATH not in metadata.paths:  # once registered, the file is always written with the tables
        with suppress(DiskFull):
            await persist(host.disk, PATH, text)
            return
    metadata.register(PATH, lambda: [text], after_all=True)
    metadata.mark(PATH)
    if not metadata.full:
        await metadata.write_or_wait()
