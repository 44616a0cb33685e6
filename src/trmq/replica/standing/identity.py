"""`trmq/role.json`: the broker that owns a store, its last role, and whether its log may have lost records. Apache ignores this file.

The configuration says what a broker is now. Two decisions need to know what the store was before:

**May a slave truncate a tail that its master lacks?** A former master may: it wrote that tail itself, and was replaced. It saves the tail
to a file first. A former slave may not: it copied the tail, so its master has lost data, and this may be the last copy. So a *demoted*
master keeps its old role in the file, until a new master has accepted its log.

**May a new master lack messages that consumers have read?** It may after a failover, a power cut, a restore or a lost disk. It then
records a divergence (`divergences`). Earlier releases look for that here, in the fields from `partedAt` to `beganEmpty`.

    {"role": "SLAVE", "clusterName": …, "brokerName": …, "brokerId": …, "storeId": …, "offsetsFollowLog": true,
     "bootId": …, "partedAt": 8192, "partedMs": …, "wholeBelow": 8192, "beganEmpty": false, "stoodBack": false, "catchesUp": false,
     "isRestored": false}

The names of the fields are stored, so they stay: "parted" means diverged, and "stood back" means demoted.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from trmq.common.remedies import forget
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError, StoreMismatch
from trmq.host import Host
from trmq.log.base.config_file import load_json_text
from trmq.wire.bodies import Body, decode_body

PATH = "trmq/role.json"
CLEAN = ("clean", "new", "apache-clean")
"""The results of recovery that mean that the log lost nothing."""


class Identity(Body):
    """The content of the file."""

    role: str = ""
    """The value of brokerRole, or "" if no role was saved yet."""
    cluster_name: str = ""
    broker_name: str = ""
    broker_id: int = 0
    store_id: str = ""
    """Random. It distinguishes two stores with the same broker id."""
    offsets_follow_log: bool = False
    """The consumer offsets never became durable before their messages. Earlier versions did not ensure that."""
    notes_removals: bool = False
    """Removed queues are in `trmq/deleted-topics.json`. Earlier versions did not note them."""
    boot_id: str = ""
    """The machine's boot id when the role was saved. With another one, the page cache is lost, and the unflushed end of the log."""
    parted_at: int = 0
    """The log offset of a recent divergence."""
    parted_ms: int = 0
    """The wall time of that divergence; 0 if there is none."""
    whole_below: int = 0
    """`parted_at` without the promotions that are known to have lost nothing."""
    began_empty: bool = False
    """The divergence at `parted_at` is only the store's creation."""
    stood_back: bool = False
    """Demoted: this was a master's store, then another broker was the master, and this store has not followed it yet."""
    catches_up: bool = False
    """In a group that elects its master: an unclean stop may have taken records, and the broker may not have copied them again. Only a
    clean stop after catching up clears it. So a clean stop before that does not make the log count as complete."""
    log_id: str = ""
    """The id of the store in which this log began, if that is another one. In a manual group, a slave that copies the whole log takes it
    from its master, and names it when it joins."""
    is_restored: bool = False
    """The store comes from a backup, and has neither led nor followed a master since. Consumers may have read a longer log."""

    @property
    def was_master(self) -> bool:
        """Whether the end of the log is this broker's own writing. That includes a demoted master."""
        return self.role.endswith("_MASTER")

    @property
    def succeeds_another_master(self) -> bool:
        """For a new master: whether another broker was the master before it."""
        return self.role == "SLAVE" or self.stood_back

    def renamed(self, config: BrokerConfig) -> str | None:
        """A warning if the store last served under another brokerName, or else None."""
        if self.broker_name in ("", config.broker_name):
            return None
        return (
            f"this data directory belonged to broker {self.broker_name}, and now serves as {config.broker_name}: clients see other "
            "queues, so broadcasting consumers lose their offsets, and earlier recall handles and transactions name a broker that is "
            f"gone; to undo this, set brokerName={self.broker_name} (the default is the host's name, which changes with a container)"
        )

    def in_role(self, config: BrokerConfig, boot_id: str, *, demoted: bool) -> Identity:
        """The identity to save for the configured role. A `demoted` master keeps its old role, and is only marked as demoted."""
        # A former master starts as a slave, and may crash before it has truncated its tail. If the file said SLAVE by then, the next start
        # would take that tail for a copy that its master has lost, and wait for the operator. `stood_back` matters if it becomes the master
        # again instead: it must then count as newer than the master in between, and doubt what consumers have read there.
        if demoted:
            return replace(self, stood_back=True, notes_removals=True)
        return replace(
            self,
            role=config.broker_role,
            cluster_name=config.broker_cluster_name,
            broker_name=config.broker_name,
            broker_id=config.broker_id,
            offsets_follow_log=True,
            notes_removals=True,
            boot_id=boot_id,
            stood_back=False,
            is_restored=False,
        )

    def as_restored(self) -> Identity:
        """The identity of a store that is made from this one's backup: that of a new master, which makes a new store id at its start."""
        # A store of Apache's has no role, and must still count as one at its first start.
        if not self.role:
            return Identity(is_restored=True)
        return replace(
            self, role="ASYNC_MASTER", broker_id=0, store_id="", log_id="", boot_id="", catches_up=False, stood_back=True, is_restored=True
        )

    def may_lack_records(self, host: Host, last_stop: str) -> bool:
        """Whether consumers may have read more than this new master's log holds. `last_stop` is recovery's word for the last stop."""
        # An empty store may replace a lost disk, whose consumers still run.
        is_new_store = last_stop == "new"
        # A kill loses nothing that a consumer has read, because the page cache survives. Without boot ids, each crash may be a power cut.
        may_have_rebooted = not host.boot_id or self.boot_id != host.boot_id
        may_have_lost_power = last_stop not in CLEAN and may_have_rebooted
        return self.succeeds_another_master or is_new_store or may_have_lost_power


def load_identity(host: Host) -> Identity:
    """Read the file. A store without an id gets a new one. Raises `StoreMismatch` if the content cannot be decoded."""
    try:
        text = load_json_text(host.disk, PATH)
        found = Identity() if text is None else decode_body(text, Identity)
    except RemoteProtocolError as error:
        raise StoreMismatch(f"{PATH} in the data directory cannot be read: {error}; {forget(PATH)} to start without it") from None
    if not found.store_id:
        found.store_id = f"{host.random.getrandbits(96):024x}"
    return found


def last_led_group(host: Host) -> str:
    """The broker group whose master last had this store, or "". A damaged file is left for `load_identity` to report."""
    with suppress(RemoteProtocolError, StoreMismatch):
        if (text := load_json_text(host.disk, PATH)) is not None and (found := decode_body(text, Identity)).was_master:
            return found.broker_name
    return ""
