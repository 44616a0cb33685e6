"""Random runs of one consumer group. `consumer_runs` describes the actions and the promises."""

from __future__ import annotations

import pytest

from simulated.client.consumer_runs import ROUGH, VERBS, Broken, consumer_run
from trmq.client.values.delivery import Delivery

pytestmark = pytest.mark.slow

SEEDS = (0, 2, 4)


@pytest.mark.parametrize("verbs", [VERBS, ROUGH], ids=["brokers stay", "brokers fail, too"])
@pytest.mark.parametrize("seed", SEEDS)
def test_every_call_keeps_its_promise(seed: int, verbs: tuple[str, ...]) -> None:
    assert consumer_run(seed, verbs).taken > 20


def test_a_run_notices_who_keeps_what_was_put_back(monkeypatch: pytest.MonkeyPatch) -> None:
    async def keep(self: Delivery) -> None:
        pass

    monkeypatch.setattr(Delivery, "put_back", keep)
    with pytest.raises(BaseExceptionGroup) as caught:
        list(map(consumer_run, SEEDS))  # in some runs a member leaves, and with that gives everything back
    assert caught.group_contains(Broken)
