"""Replication as request handlers see it, in either role: the write policy, the joined slaves, and the state for reports.

Source: ref:ha#0, #2; `CommitLog#asyncPutMessage`. Upholds P-ACK-1 to P-ACK-7, P-SLV-3.
"""

from __future__ import annotations

from collections.abc import Callable

from trmq.broker.services.clients.holds import HoldDriver
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.log import Store
from trmq.remoting import Connection
from trmq.replica.commit import CommitRule
from trmq.replica.master import Master, SlaveStatistics
from trmq.replica.master_session import SlaveIdentity
from trmq.replica.quorum import Replicas, TooFewCopies
from trmq.replica.slave import Slave
from trmq.replica.slave_session import MasterAddress
from trmq.replica.write_policy import ElectedPolicy, WritePolicy
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.codes import ResponseCode

TABLES_BELOW = "trmqTablesBelow"
"""A key of GET_BROKER_RUNTIME_INFO: the log offset below which the tables have each change. Empty if they are no source for others."""


class Replication:
    """The replication state of one round. The round's role sets `master` or `slave`."""

    def __init__(
        self,
        config: BrokerConfig,
        store: Store,
        holds: HoldDriver[Connection],
        on_recount: Callable[[], None],
        rule: CommitRule | None = None,
    ) -> None:
        self._store = store
        self._holds = holds
        self.master: Master | None = None
        self.slave: Slave | None = None
        self.policy = WritePolicy(config, store.log, Replicas()) if rule is None else ElectedPolicy(config, store.log, rule)
        self.replicas = self.policy.replicas
        self._on_recount = on_recount
        self.joined: dict[Connection, SlaveIdentity] = {}
        """The remoting connections of trmq slaves. They carry the notices of changed tables."""
        self.newer = ""
        """Address of the master that replaced this one, "" while this one is the master."""
        self.leaving = False
        """This master hands over, and stores nothing more."""
        self.linked = Signal()
        """Set when this slave has connected to a master."""
        self.confirmed = Broadcast()
        """Notified when consumers may be able to read more."""

    # --- before and after the append

    def confirm(self) -> None:
        """Let consumers read up to `WritePolicy.confirm_limit`, and serve the pulls that waited for it."""
        if not self.policy.sync:
            return
        # The held pulls are served right below, so the new messages need not wake the task that serves them.
        self._holds.quiet = True
        try:
            self.policy.confirm(self._store)
        finally:
            self._holds.quiet = False
        self._holds.serve_at_once()
        self.confirmed.notify_all()

    def recount(self) -> None:
        """Answer the sends and serve the pulls that have enough copies now.

        Call this when the set of replicas that count has changed, or when the master's own copy has grown.
        """
        self._on_recount()
        self.confirm()

    def check(self) -> None:
        """Raises `RemoteProtocolError` for a send that would wait for slaves while too few are in sync (P-ACK-5)."""
        if self.policy.gated and (refusal := self.policy.refusal()):
            code = ResponseCode.SYSTEM_ERROR if isinstance(refusal, TooFewCopies) else ResponseCode.SERVICE_NOT_AVAILABLE
            raise RemoteProtocolError(f"{refusal}; nothing was stored", code)

    def can_vouch_for(self, phy: int) -> bool:
        """Whether an answer that waits for the log's end covers the record at `phy`. A new slave may have skipped that record."""
        return not self.policy.sync or self.master is None or phy >= self.master.sessions.copied_from

    # --- trmq's slaves

    @property
    def members(self) -> dict[Connection, SlaveIdentity]:
        """`joined` without the standbys. Nothing waits for those, and they get no notices: the log brings them each change."""
        return {conn: slave for conn, slave in self.joined.items() if slave.broker_id not in self.replicas.standbys}

    def slave_joined(self, conn: Connection, identity: SlaveIdentity) -> None:
        """Note the connection of a slave's JOIN, and forget those of slaves that are not admitted any more.

        A slave gets its notices over the connection of its last JOIN. So the master keeps at most one connection for each slave.
        """
        assert self.master is not None
        self.master.forget_refusal(f"{identity.address} (id {identity.broker_id})")
        others = self.master.sessions.admitted() - {identity}
        self.joined = {known: slave for known, slave in self.joined.items() if slave in others} | {conn: identity}

    # --- for pulls and reports

    def dispatch_deferred(self) -> None:
        """Bring a busy slave's queues and `confirm` up to date. Its role does this before each request."""
        if self.slave is not None:
            self.slave.dispatch_deferred()

    def busy_suggestion(self, wanted: int) -> int:
        """The broker id to suggest to a lagging consumer: `wanted` if that slave is connected, else another slave, else the master."""
        ids = [slave.broker_id for slave in self.slaves() if slave.broker_id is not None]
        ids += [broker_id for broker_id in self.policy.registered if broker_id not in ids] if self.replicas.connected > len(ids) else []
        if not ids:
            return 0
        return wanted if wanted in ids else min(ids)

    @property
    def followed(self) -> MasterAddress | None:
        """The master to which this slave is connected. None on a master."""
        return None if self.slave is None else self.slave.master

    @property
    def link_is_up(self) -> bool:
        """Whether this broker is a slave that is connected to its master."""
        return self.slave is not None and self.slave.master is not None

    def slaves(self) -> list[SlaveStatistics]:
        return [] if self.master is None else self.master.statistics()

    def report(self) -> dict[str, str]:
        """The replication keys that trmq adds to GET_BROKER_RUNTIME_INFO."""
        if self.slave is not None:
            state = self.slave.statistics()
            return {
                "haState": "following" if state.connected else "not following",
                "haMaster": state.master,
                "haProblem": state.problem,
                "haWaitingForDispatch": str(state.waiting),
            }
        if self.master is None:
            return {}
        return {
            "haState": "replaced" if self.newer else "master",
            "haNeed": str(self.policy.size()),
            "haConnected": str(self.replicas.connected),
            "haInSync": str(self.policy.in_sync()),
            "haRefused": str(self.master.refused),
            "haProblem": self.master.last_refusal,
        }
