"""The searches in which the clauses about the controller catch their seeded bugs."""

from __future__ import annotations

from property.decisions.controller_rules import ApacheBrokers, TrmqBrokers
from support.searched_stories import searched
from support.seeded import load_bugs

BUGS = load_bugs("simulated.controller")
SCENARIOS = {"controller/apache_brokers": searched(ApacheBrokers, steps=30), "controller/trmq_brokers": searched(TrmqBrokers, steps=30)}
