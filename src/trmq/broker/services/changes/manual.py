"""`ManualChanges`: how the master of a manual group confirms a change of a table.

A change needs the master's disk, but neither its record in the log nor a slave. The handler learns whether copies are missing (`Copies`).
"""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress

import trio

from trmq.broker.services.cluster.replication import Replication
from trmq.common import client_times
from trmq.errors import RemoteProtocolError
from trmq.log import Store
from trmq.message import MessageQueue
from trmq.replica.commit import DEPOSED
from trmq.replica.standing.group_file import GroupFile

from .base import Copies
from .master import MasterChanges, MasterParts

LOCK_S = client_times.LOCK_TIMEOUT_S / 2
"""How long a lock waits for its record."""


class _Appointment:
    """The `Leadership` of a master that an operator has chosen. It lasts until the master hears of a newer one.

    `lost_from` has the log offsets at which this master may have lost records.
    """

    def __init__(self, store: Store, replication: Replication, group_file: GroupFile, lost_from: Container[int]) -> None:
        self._store = store
        self._group_file = group_file
        self._replication = replication
        self._lost_from = lost_from

    @property
    def over(self) -> bool:
        return bool(self._replication.newer)

    def refusal(self) -> str | None:
        """Why this master must not write records of changes now, or None.

        After a power cut, a slave may have messages beyond this log. Records of offsets would make this log the longer one. The operator
        would be told to keep it, and Apache's slave would seem to be its copy. So those records wait until a message is stored, or until
        all known slaves follow.
        """
        if self.over:
            return DEPOSED
        if self._store.max_phy not in self._lost_from:
            return None
        if max(len(self._replication.joined), self._replication.replicas.connected) < self._group_file.known.slaves:
            return "a slave that is not connected may have records that this master lacks"
        self._lost_from = ()
        return None


class ManualChanges(MasterChanges):
    def __init__(self, parts: MasterParts, group_file: GroupFile, lost_from: Container[int]) -> None:
        self._group_file = group_file
        self._appointment = _Appointment(parts.service.store, parts.replication, group_file, lost_from)
        super().__init__(parts, self._appointment)

    @property
    def records_locks(self) -> bool:
        return super().records_locks and self._appointment.refusal() is None

    @property
    def may_be_owed_commits(self) -> bool:
        return self._replication.replicas.present < self._group_file.known.slaves

    async def at_slaves(self, path: str, within_s: float) -> Copies:
        """Wait at most `within_s` for the slaves to confirm the table, and say whether copies are missing."""
        confirmed = await self.notices.confirmations(path, within_s)
        replication = self._replication
        policy = self._replication.policy
        slaves = max(len(replication.joined), len(policy.registered), policy.sync)
        unasked = sum(slave.broker_id is None for slave in replication.slaves())
        return Copies(
            lacks_slave=confirmed < slaves,
            lacks_quorum=1 + confirmed < policy.size(),
            lacks_minimum=policy.sync and 1 + confirmed + unasked < self._config().min_in_sync_replicas,
        )

    @property
    def _lock_wait_s(self) -> float:
        return LOCK_S

    async def locks_granted(self, group: str, client: str, queues: list[MessageQueue]) -> None:
        """Record the locks, and wait at most `LOCK_S` for that. A failure does not refuse the locks.

        The record is dispatched like a message: under SYNC_MASTER, when the connected slaves have it.
        """
        if not self.journal.renew_silently(group, client, queues):
            with trio.move_on_after(LOCK_S), suppress(RemoteProtocolError):
                await self.journal.granted(group, client, queues)

    def slave_joined(self) -> None:
        """Begin to write records of changes, as a broker does from its first slave on. That slave's snapshots have the earlier changes."""
        self.writer.begin()
