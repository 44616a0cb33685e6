"""Random runs of one consumer group. `calls_machine` describes the actions and the promises."""

from __future__ import annotations

import pytest

from property.machine import search
from simulated.client.calls_machine import ConsumerCalls
from simulated.client.ledger import Broken
from trmq.client.values.delivery import Delivery

pytestmark = pytest.mark.slow

SEED = 0


def test_every_call_keeps_its_promise() -> None:
    search(ConsumerCalls, SEED, examples=7)


def test_a_run_notices_who_keeps_what_was_put_back(monkeypatch: pytest.MonkeyPatch) -> None:
    async def keep(self: Delivery) -> None:
        pass

    monkeypatch.setattr(Delivery, "put_back", keep)
    with pytest.RaisesGroup(Broken, flatten_subgroups=True, allow_unwrapped=True):
        search(ConsumerCalls, SEED, examples=30, shrink=False)  # in some runs a member leaves, and with that gives everything back
