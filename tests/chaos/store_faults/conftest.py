"""Lowers the store's limits so that the tests reach them."""

from __future__ import annotations

import pytest

from trmq.log.durability import marks


@pytest.fixture(autouse=True)
def small_reach(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mark up to which the log may be written ahead of its durable end: a few segments instead of 256 MiB."""
    monkeypatch.setattr(marks, "REACH_BYTES", 6000)
