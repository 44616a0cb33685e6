"""What the pytest plugin does with an `assert` that fails in `async with message:`."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from trmq import pytest_plugin
from trmq.client.delivery import OPEN, Delivery, running_test


class Message(Delivery):
    reconsume_times = 0

    def __init__(self, opened_in_test: str | None, reconsume_times: int = 0) -> None:
        self.state, self.reconsume_times = OPEN, reconsume_times
        self.owner = SimpleNamespace(raise_errors=False, opened_in_test=opened_in_test, after_failure=repr, nacked=lambda *_: None)

    def __repr__(self) -> str:
        return "message"


async def handle(message: Any) -> None:
    async with message:
        raise AssertionError


@pytest.fixture(scope="module")
def shared() -> str | None:
    return running_test()


@pytest.fixture
def own() -> str | None:
    return running_test()


async def test_a_test_may_catch_the_assert_of_its_own_consumer(own: str | None) -> None:
    with pytest.raises(AssertionError):
        await handle(Message(own))


async def test_an_assert_in_the_test_itself_is_always_raised(shared: str | None) -> None:
    with pytest.raises(AssertionError):
        async with Message(shared, reconsume_times=1):
            raise AssertionError


async def test_a_shared_consumer_goes_on_and_only_its_first_try_fails_the_test(shared: str | None, request: pytest.FixtureRequest) -> None:
    for tries in range(2):
        await handle(Message(shared, tries))
    (error,) = pytest_plugin._FAILED
    assert not pytest_plugin._has_reached(request.node, error)
    pytest_plugin._FAILED.clear()
