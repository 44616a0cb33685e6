"""Hypothesis searches what keeps a repeated request from being carried out twice."""

from __future__ import annotations

from property.decisions.marked_sends import MarkedSends
from property.decisions.proxied_pair import ProxiedPair
from property.decisions.proxy_session import ProxySession
from property.decisions.repeating_producer import RepeatingProducer
from property.decisions.windows import BrokerWindow, Ring
from trmq_specs.clause import checks


@checks("P-PXY-5", "P-PXY-6", "P-PXY-7", "P-PXY-8", "P-PXY-9", "P-PXY-10", "P-PXY-11", "P-PXY-12", "P-PXY-13")
def test_a_session_carries_requests_from_broker_to_broker(check_machine, profile):
    check_machine(ProxySession, examples=30_000 if profile == "long" else 900, steps=20)


@checks("P-PXY-5", "P-PXY-6", "P-PXY-7", "P-PXY-9", "P-PXY-10", "P-PXY-11")
def test_a_send_that_the_proxy_repeats_is_stored_once(check_machine, profile):
    check_machine(ProxiedPair, examples=3000 if profile == "long" else 35, steps=5)


@checks("P-PXY-6")
def test_a_repeat_finds_its_first_copy_in_any_block(check_machine, profile):
    check_machine(MarkedSends, examples=2000 if profile == "long" else 15, steps=3)


@checks("P-ONCE-6", "P-ONCE-7")
def test_a_send_that_the_producer_repeats_is_stored_once(check_machine, profile):
    check_machine(RepeatingProducer, examples=2000 if profile == "long" else 25, steps=5)


@checks("P-ONCE-1", "P-ONCE-2")
def test_the_ring_finds_the_keys_of_its_window(check_machine, profile):
    check_machine(Ring, examples=10_000 if profile == "long" else 150)


@checks("P-ONCE-1", "P-ONCE-2")
def test_a_brokers_window_follows_its_log(check_machine, profile):
    check_machine(BrokerWindow, examples=3000 if profile == "long" else 20, steps=8)
