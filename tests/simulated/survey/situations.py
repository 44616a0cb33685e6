"""Brokers and messages in states that the surveys must explain."""

from __future__ import annotations

import pytest

import trmq
from simulated.client.lab import ClusterRig
from trmq.wire.codes import RequestCode


def like_apache(lab: ClusterRig, patch: pytest.MonkeyPatch) -> None:
    """The brokers do not know trmq's requests."""
    for broker in lab.brokers.values():
        for code in RequestCode.TRMQ_GET_MESSAGE_FATE, RequestCode.TRMQ_GET_WAITING, RequestCode.TRMQ_COUNT_WAITING:
            patch.delitem(broker.round.handlers, code)


async def undecided(message: trmq.Received) -> None:
    return None
