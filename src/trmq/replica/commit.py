"""When a record of an elected master is *committed*: every broker that can be elected next has it.

A send gets a success code only for a committed record, and consumers read only committed records. The replicas that count may change while
a send waits. So there is one mark, `committed`, and the replicas of the present moment move it.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", section 5.4.2; ref:ha#4.6, #7.5 (ref:ha#H30).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from .quorum import EVERYTHING, Quorum, Replicas, TooFewCopies

DEPOSED = "this broker is no longer the master of its group"
HANDING_OVER = "this master is handing over to another broker"


class CommitRule(ABC):
    """Decides how far the log is committed, and when sends are refused, for one master in one epoch.

    `own_end` gives the end of the master's own copy: under SYNC_FLUSH, of the flushed part.
    """

    connected = True
    """For `PendingAcks`: a send waits for its replicas even if none is connected now."""

    def __init__(self, own_end: Callable[[], int]) -> None:
        self.replicas = Replicas()
        self.committed = 0
        """The log is committed up to this offset."""
        self.copied = 0
        """The committed log has `inSyncReplicas` copies up to here."""
        self.start = EVERYTHING
        """The log offset at which this epoch begins. The master sets it when the epoch is durable."""
        self.over = False
        """The master has lost its assignment. It may have voted for another broker, so its own copy no longer counts."""
        self.on_change: Callable[[], None] | None = None
        """Set while the master serves its slaves. The elector calls it when other replicas count."""
        self.on_transfer: Callable[[bool], None] | None = None
        """Set like `on_change`. The elector calls it with True when a successor must catch up, and with False when that has ended."""
        self.transferring = False
        """Another broker is about to take over, and must catch up first."""
        self.began_transfer = False
        """Whether `transferring` has ever been set in this epoch."""
        self.draining = self._electing = False
        self._own_end = own_end

    def set_transferring(self, transferring: bool) -> None:
        """Note whether the elector is moving the master's role to another broker."""
        self._electing = transferring
        self._note_transfer()

    def set_draining(self, draining: bool) -> None:
        """Note whether the master takes no sends, because it will ask the elector to move its role."""
        self.draining = draining
        self._note_transfer()

    def _note_transfer(self) -> None:
        """Update `transferring` from its two causes, and tell `on_transfer` of a change."""
        if (transferring := self._electing or self.draining) != self.transferring:
            self.transferring = transferring
            self.began_transfer = True
            if self.on_transfer is not None:
                self.on_transfer(transferring)

    def advance(self) -> int:
        """Move `committed` as far as the replicas allow, and return it."""
        if not self.over:
            self._advance()
        return self.committed

    def held(self, _quorum: Quorum) -> int:
        """Like `Replicas.held`, but returns the committed offset, whatever the quorum is."""
        return self.advance()

    def refusal(self) -> str | None:
        """Why a send must not be stored now, or None."""
        return DEPOSED if self.over else HANDING_OVER if self.transferring else self._refusal()

    @property
    @abstractmethod
    def quorum(self) -> Quorum:
        """The replicas that must hold the next record."""

    @property
    @abstractmethod
    def is_cut_off(self) -> bool:
        """Whether this master reaches so few others that they may elect another one."""

    @abstractmethod
    def _advance(self) -> None: ...

    @abstractmethod
    def _refusal(self) -> str | None: ...


class Majority(CommitRule):
    """Raft's rule. `others` are the broker ids of the other voters.

    A majority for a record of an earlier epoch commits nothing: a broker with a newer last epoch could still win without it. So the master
    begins its epoch with a record of its own.
    """

    def __init__(self, own_end: Callable[[], int], others: frozenset[int]) -> None:
        super().__init__(own_end)
        self.set_others(others)

    def set_others(self, others: frozenset[int]) -> None:
        """These voters count from now on."""
        self._quorum = Quorum((1 + len(others)) // 2 + 1, others)
        self._others = others
        if self.on_change is not None:
            self.on_change()

    @property
    def quorum(self) -> Quorum:
        return self._quorum

    @property
    def has_majority(self) -> bool:
        """Whether enough voters are connected."""
        return 1 + len(self._others.intersection(self.replicas.identified)) >= self._quorum.size

    def _advance(self) -> None:
        end = min(self._own_end(), self.replicas.held(self._quorum))
        if end > self.start and end > self.committed:
            self.committed = self.copied = self.replicas.settled = end

    @property
    def is_cut_off(self) -> bool:
        """Whether too few voters are connected.

        It is False until the epoch's first commit: the first sends wait, because the followers are about to connect.
        """
        return self.committed > 0 and not self.has_majority

    def _refusal(self) -> str | None:
        if self.is_cut_off:
            return TooFewCopies(f"fewer than {self._quorum.size} of the brokers in dLegerPeers are connected")
        return None
