"""Hypothesis searches the decisions about queue locks, transactions, pops and rights."""

from __future__ import annotations

from property.decisions.locks import Locks
from property.decisions.pops import Pops
from property.decisions.rights import Rights
from property.decisions.transactions import Transactions
from trmq_specs.clause import checks


@checks("P-LCK-1", "P-LCK-3", "P-LCK-5", "P-LCK-6")
def test_a_queue_has_one_holder_and_a_free_one_is_granted(check_machine, profile):
    check_machine(Locks, examples=3000 if profile == "long" else 40, steps=10)


@checks("P-TXN-1", "P-TXN-2", "P-TXN-3", "P-TXN-4")
def test_each_committed_transaction_is_delivered_once(check_machine, profile):
    check_machine(Transactions, examples=3000 if profile == "long" else 50, steps=10)


@checks("P-POP-1", "P-POP-2", "P-POP-3", "P-POP-4", "P-POP-5", "P-POP-6", "P-POP-7", "P-APP-2")
def test_a_popped_message_comes_again_until_it_is_acked(check_machine, profile):
    check_machine(Pops, examples=3000 if profile == "long" else 70, steps=14)


@checks("P-ACC-1", "P-ACC-2", "P-ACC-3", "P-ACC-5", "P-ACC-7", "P-ACC-8")
def test_a_request_is_served_only_while_its_user_has_the_right(check_machine, profile):
    check_machine(Rights, examples=3000 if profile == "long" else 30, steps=10)
