"""Fixture that starts trmq commands as processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import pytest

from process.server import SMALL_STORE_ENV, Command


@pytest.fixture
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Command]]:
    """`run("serve", ...)` starts a command. Processes that still run at the end are killed. Brokers have small files."""

    def start(*words: object, env: Mapping[str, str] = SMALL_STORE_ENV, **options: Any) -> Command:
        return stack.enter_context(Command(tmp_path_factory.mktemp("run"), *words, env=env).start(**options))

    with ExitStack() as stack:
        yield start
