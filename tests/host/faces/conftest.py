from __future__ import annotations

from collections.abc import Iterator

import pytest

from process.server import Server
from trmq.faces import log_relay


@pytest.fixture(autouse=True)
def patient_with_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that closes must not take a stalled machine for a stuck log handler: the tests read the log afterwards."""
    monkeypatch.setattr(log_relay, "STUCK_S", 60.0)


@pytest.fixture(scope="module")
def names(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a real broker process. Each test uses topics and groups of its own."""
    server = Server(tmp_path_factory.mktemp("faces")).start()
    yield server.name_server
    assert server.end() == 0
