from __future__ import annotations

from collections.abc import Iterator

import pytest

from process.server import Server


@pytest.fixture(scope="module")
def names(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a real broker process. Each test uses topics and groups of its own."""
    server = Server(tmp_path_factory.mktemp("faces")).start()
    yield server.name_server
    assert server.end() == 0
