"""Seeded bugs of transactions."""

from __future__ import annotations

from typing import Any

from support.patching import rewrite, wrap
from support.seeded import Patch, bug
from trmq.broker.features.transactions import half, recovery
from trmq.broker.features.transactions.agenda import Agenda
from trmq.broker.features.transactions.checker import Checker
from trmq.broker.features.transactions.ledger import Ledger, State
from trmq.broker.features.transactions.service import Transactions
from trmq.broker.serving.handlers.produce import transaction
from trmq.message import TRANSACTION_ROLLBACK, StoredMessage

SINGLE = range(0, 48, 4)
STAY_OPEN = ("transactions_stay_open",)
STAY_UNDECIDED = ("transactions_stay_undecided",)


@bug("P-TXN-1", seeds=SINGLE)
def a_rollback_delivers(patch: Patch) -> None:
    patch.setitem(transaction.OUTCOMES, TRANSACTION_ROLLBACK, State.COMMITTED)
    patch.setattr(transaction, "ENDED_AS", {})


@bug("P-TXN-2", seeds=SINGLE)
def the_half_offset_passes_open_transactions(patch: Patch) -> None:
    wrap(patch, Ledger, "settle", lambda settle, self, log_end: max(settle(self, log_end), self.end))


@bug("P-TXN-2", stories=STAY_UNDECIDED)
def retention_removes_open_transactions(patch: Patch) -> None:
    async def all_may_go(self: Transactions, wanted: int) -> int:
        return wanted

    patch.setattr(Transactions, "kept_from", all_may_go)
    patch.setattr(Transactions, "needed_from", lambda self: self.broker.store.max_phy)


@bug("P-TXN-2", stories=STAY_UNDECIDED)
def a_late_commit_needs_its_first_record(patch: Patch) -> None:
    patch.setattr(Transactions, "present_offset", lambda self, ledger, offset, phy: offset)


@bug("P-TXN-3", seeds=SINGLE)
def a_second_commit_is_stored(patch: Patch) -> None:
    def end(original: Any, self: Transactions, ledger: Ledger, message: StoredMessage, wanted: State) -> Any:
        ledger.mark(message.queue_offset, State.OPEN)
        return original(self, ledger, message, wanted)

    wrap(patch, Transactions, "end", end)


@bug("P-TXN-3", seeds=SINGLE)
def a_new_master_forgets_the_ends(patch: Patch) -> None:
    """As Apache's broker does when it is killed before it has written its op records."""

    async def still_open(*_: object) -> State:
        return State.OPEN

    patch.setattr(half, "named_by", lambda op: [])
    patch.setattr(recovery, "_state", still_open)


@bug("P-TXN-4", seeds=SINGLE)
def a_commit_drops_the_delay(patch: Patch) -> None:
    patch.setattr(half, "RELEASED", {})


@bug("P-TXN-5", stories=STAY_OPEN)
def the_first_check_does_not_wait(patch: Patch) -> None:
    rewrite(patch, Checker, "_act", "if now < one.due:", "if False:")


@bug("P-TXN-5", stories=STAY_UNDECIDED)
def a_roll_begins_the_pause_again(patch: Patch) -> None:
    patch.setattr(Agenda, "move", lambda self, offset, to, phy: self.drop(offset))


@bug("P-TXN-6", stories=STAY_OPEN)
def an_absence_discards_at_once(patch: Patch) -> None:
    wrap(patch, Checker, "_is_out_of_checks", lambda original, self, one: original(self, one) or not self._producers(one))


@bug("P-TXN-6", stories=STAY_UNDECIDED)
def fifteen_checks_are_the_last(patch: Patch) -> None:
    patch.setattr(Checker, "_is_out_of_checks", lambda self, one: one.checks >= 15)


@bug("P-TXN-7", stories=STAY_OPEN)
def ended_transactions_are_counted(patch: Patch) -> None:
    patch.setattr(Ledger, "open_offsets", lambda self, start, end: list(range(start, end)))
