"""The log of a real server process."""

from __future__ import annotations

import os
from pathlib import Path

from process.server import BROKER_RUNTIME, Server


def test_a_log_that_nobody_reads_stops_nobody(tmp_path: Path) -> None:
    """Standard error is a pipe that is full already: one line more blocks the writer."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    try:
        while True:
            os.write(writer, bytes(4096))
    except BlockingIOError:
        os.set_blocking(writer, True)
    server = Server(tmp_path).start(stderr=writer)
    try:
        for _ in range(3):
            with server.peer() as stranger:
                stranger.send(b"GET / HTTP/1.1\r\n\r\n")  # the server closes the connection and logs a line
                assert stranger.closed_by_the_other_side()
        assert server.ask(BROKER_RUNTIME).code == 0
        assert server.put(b"m").code == 0
    finally:
        os.close(writer)
        os.close(reader)
        assert server.end() == 0
