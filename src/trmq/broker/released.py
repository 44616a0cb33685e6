"""`ReleasedBroker`: the methods and declared attributes that `Broker` had in release 0.4, and that belong to its store or its round.

`Broker` is public, so programs that use these members keep working (docs/reference/compatibility.md). trmq's own code uses none of
them: it takes them from `OpenStore` and `Round`, whose types say when they are valid.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import trio

from trmq.errors import DiskFull
from trmq.log import Put, StoreService
from trmq.remoting import RemotingClient
from trmq.replica.standing.identity import Identity
from trmq.replica.standing.replica_state import ReplicaState

from .base.commit.ack_service import AckService
from .base.commit.pending_acks import PendingBatch
from .base.latest import Latest
from .services.changes.deletions import DeletionCopy
from .services.changes.master import MasterParts
from .services.write.put_hooks import Encoded, PutRequest
from .state.open_store import OpenStore
from .state.round import Handler, RoleHandlers, Round


class ReleasedBroker(ABC):
    """Passes each member on to the present store or round. So most of them need a broker that has started."""

    latest_round: Latest[Round]

    @property
    @abstractmethod
    def opened(self) -> OpenStore: ...

    @property
    @abstractmethod
    def round(self) -> Round: ...

    # --- hooks for subclasses

    def attach(self, service: StoreService) -> None:  # noqa: B027
        """Called when the store has been opened, and `opened` has its parts."""

    def begin_round(self) -> None:  # noqa: B027
        """Called when `round` has its parts, before its role starts."""

    # --- of the open store

    @property
    def identity(self) -> Identity:
        return self.opened.identity

    @property
    def replica(self) -> ReplicaState:
        return self.opened.replica

    def put(self, draft: PutRequest) -> Put:
        return self.opened.appender.put(draft)

    def put_as_it_is(self, draft: PutRequest) -> Put:
        return self.opened.appender.put_as_it_is(draft)

    def put_encoded(self, message: Encoded) -> Put:
        return self.opened.appender.put_encoded(message)

    async def commit(self) -> None:
        await self.opened.commit()

    def refuse(self, batch: PendingBatch, error: DiskFull) -> list[bytes]:
        return self.opened.refuse(batch, error)

    def check_committed(self) -> None:
        self.opened.check_committed()

    def unsure(self) -> bool:
        return self.opened.unsure()

    def use_store_host(self, store_host: bytes) -> None:
        self.opened.use_store_host(store_host)

    def deletion_copy(self) -> DeletionCopy:
        return self.opened.deletion_copy()

    def note_hidden(self, name: str, end: int) -> None:
        self.opened.note_hidden(name, end)

    async def note_role(self, *, demoted: bool = False, changed: bool = False, stands_back: bool = False) -> None:
        """`stands_back` is the name that `demoted` had in 0.1.0."""
        await self.opened.note_role(demoted=demoted or stands_back, changed=changed)

    # --- of the round

    @property
    def acks(self) -> AckService:
        return self.round.acks

    @property
    def nursery(self) -> trio.Nursery:
        return self.round.nursery

    @property
    def remoting(self) -> RemotingClient:
        return self.round.remoting

    @property
    def handlers(self) -> dict[int, Handler]:
        round_ = self.latest_round.value
        return {} if round_ is None else round_.handlers

    @property
    def accepts_sends(self) -> bool:
        round_ = self.latest_round.value
        return round_ is not None and round_.accepts_sends

    def use_handlers(self, handlers: RoleHandlers) -> None:
        self.round.use_handlers(handlers)

    def master_parts(self) -> MasterParts:
        return self.round.master_parts()
