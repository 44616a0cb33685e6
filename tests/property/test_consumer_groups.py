"""Hypothesis searches consumer groups whose members come and go."""

from __future__ import annotations

from property.consumer_groups import ConsumerGroups
from trmq_specs import CLUSTER
from trmq_specs.clause import checks


@checks(*CLUSTER, "P-POP-1", "P-POP-2", "P-POP-3", "P-POP-4", "P-POP-5")
def test_consumer_groups_get_every_message(check_machine):
    check_machine(ConsumerGroups)
