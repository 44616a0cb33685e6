"""Seeded bugs in the checks of open transactions, and in the counts of waiting messages."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.broker.features.timers.pending import Pending
from trmq.broker.features.transactions import service
from trmq.broker.features.transactions.ledger import Ledger

STORIES = ("transactions_stay_open",)


@bug("P-TXN-5", stories=STORIES)
def the_first_check_does_not_wait(patch: Patch) -> None:
    rewrite(patch, service.Transactions, "_act", "elif now < due:", "elif False:")


@bug("P-TXN-6", stories=STORIES)
def an_absence_discards_at_once(patch: Patch) -> None:
    patch.setattr(service, "away_max_ms", lambda config: 0)


@bug("P-TXN-7", stories=STORIES)
def ended_transactions_are_counted(patch: Patch) -> None:
    patch.setattr(Ledger, "open_offsets", lambda self, start, end: list(range(start, end)))


@bug("P-TMR-6", stories=("timers_are_counted",))
def the_census_lacks_a_block_of_timers(patch: Patch) -> None:
    rewrite(patch, Pending, "parts", "for number in agenda.numbers()}", "for number in agenda.numbers() if number}")
