"""A master's rules for a write: whether it stores a send, which replicas must hold it, and how much of the log consumers may read.

Under SYNC_MASTER a record needs `inSyncReplicas` replicas before SEND_OK, two by default (ref:design#D5; Apache's default waits for no
slave, ref:ha#H7).

Source: ref:ha#0, #2; `CommitLog#asyncPutMessage`. Upholds P-ACK-1 to P-ACK-7.
"""

from __future__ import annotations

from collections.abc import Mapping

from trmq.config import BrokerConfig
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.store import Store

from . import quorum
from .commit import CommitRule
from .quorum import ALL, MASTER_ONLY, Quorum, Replicas, TooFewCopies

COMMITTED = Quorum(2, frozenset())
"""Stands for the replicas that a `CommitRule` asks for at the moment of the answer."""


class WritePolicy:
    """The write rules of a manual group's master. It applies the configuration to the slaves that are connected now."""

    def __init__(self, config: BrokerConfig, log: CommitLog, replicas: Replicas) -> None:
        self.replicas = replicas
        self.sync = config.broker_role == "SYNC_MASTER"
        self.gated = self.sync and config.min_in_sync_replicas > 1
        """Whether `refusal` must be asked before a send is stored."""
        self.registered: Mapping[int, str] = {}
        """broker id -> address of the slaves that the name servers know."""
        self._config = config
        self._log = log
        self._configured = Quorum(config.holders_needed)

    def quorum(self) -> Quorum:
        """The replicas that must hold the next record."""
        if not self.sync:
            return MASTER_ONLY
        wanted = self._all_replicas() if self._configured.size == ALL else self._configured
        if not self._config.enable_auto_in_sync_replicas:
            return wanted
        size = quorum.lowered(wanted.size, self.in_sync(), self._config.min_in_sync_replicas)
        return wanted if size == wanted.size else Quorum(size)

    def size(self) -> int:
        """The number of replicas that must hold the next record, for reports."""
        return self.quorum().size

    def _all_replicas(self) -> Quorum:
        """The quorum for `inSyncReplicas=all`.

        It names the slaves if all of them are identified: then a new slave cannot answer in the place of a slow one. Otherwise it only
        counts them. An Apache slave has no id on the HA port, and a missing slave may be Apache's.
        """
        size = quorum.needed(max(len(self.registered), self.replicas.present))
        ids = frozenset(self.replicas.identified)
        return Quorum(size, ids if 1 + len(ids) == size and ids.issuperset(self.registered) else None)

    def in_sync(self) -> int:
        """The number of replicas that are close to the log's end, the master included."""
        return self.replicas.in_sync(self._log.max_phy, self._config.ha_max_gap_not_in_sync)

    def refusal(self) -> str | None:
        """Why a send that waits for slaves must not be stored now (P-ACK-5), or None."""
        least = self._config.min_in_sync_replicas
        if self.gated and (found := self.in_sync()) < least:
            return TooFewCopies(f"{found} copies are in sync, fewer than minInSyncReplicas={least}")
        return None

    def confirm(self, store: Store) -> None:
        """Under SYNC_MASTER, let consumers read up to `confirm_limit`. Call it for `MasterSessions.on_lag`."""
        if self.sync:
            store.confirm_limit = self.confirm_limit()
            store.set_confirm(store.flushed if store.config.sync_flush else store.log.max_phy)

    def confirm_limit(self) -> int | None:
        """The offset up to which consumers may read: a change of masters cannot take these records away. None means no limit.

        A slave that is not in sync does not hold consumers back.
        """
        lowest = self._log.max_phy - self._config.ha_max_gap_not_in_sync
        acks = [ack for ack in self.replicas.acks() if ack > lowest]
        return quorum.held(acks, min(self.quorum().size, 1 + len(acks))) if acks else None


class ElectedPolicy(WritePolicy):
    """The rules of an elected master: every send waits for the commit of its record."""

    def __init__(self, config: BrokerConfig, log: CommitLog, rule: CommitRule) -> None:
        super().__init__(config, log, rule.replicas)
        self.gated = True
        self._rule = rule

    def quorum(self) -> Quorum:
        return COMMITTED

    def size(self) -> int:
        return self._rule.quorum.size

    def refusal(self) -> str | None:
        return self._rule.refusal()

    def confirm_limit(self) -> int | None:
        return self._rule.advance()
