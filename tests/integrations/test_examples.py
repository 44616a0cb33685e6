"""The examples against trmq. interop/test_trmq_client.py runs them against Apache RocketMQ, and test_static.py checks their types."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

import trmq.testing

from .examples import EXAMPLES, sources


@pytest.mark.slow
@pytest.mark.parametrize("example", EXAMPLES)
def test_the_example_runs(example: Callable[[str, Path], None], trmq_broker: trmq.testing.RunningBroker, tmp_path: Path) -> None:
    example(trmq_broker.namesrv, tmp_path)


def test_no_example_is_longer_than_40_lines() -> None:
    assert [name for name, text in sources().items() if len(text.splitlines()) > 40] == []
