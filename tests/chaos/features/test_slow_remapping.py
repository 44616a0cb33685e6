"""A broker finishes the move of a static topic's queue by itself, while the operator still waits for a slave."""

from __future__ import annotations

import pytest

from trmq_lab.mixed.example import Example, Setup, Step
from trmq_lab.mixed.play import Mixed


@pytest.mark.slow
def test_the_operator_goes_on_after_the_broker_has_finished_a_move():
    setup = Setup(0, "async-pair", 2, ("special_topics",), ("hung-disk",))
    steps = (Step("hung-disk", at="slave", group=1, seconds=45.0),)
    assert Mixed(only=Example(setup, steps)).search([0]).violations == []
