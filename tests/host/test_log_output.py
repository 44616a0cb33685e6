"""A blocked log output does not block the server: a thread writes the lines, and dropped lines are counted."""

from __future__ import annotations

import json
import logging
import os
import re
from datetime import datetime
from pathlib import Path
from typing import Literal
from unittest.mock import Mock

import pytest

from host.stuck_reader import StuckReader
from trmq.errors import ConfigError
from trmq.runtime import log_output
from trmq.runtime.log_output import BackgroundHandler, RotatingFile, background_log


@pytest.fixture(autouse=True)
def patient_close(monkeypatch: pytest.MonkeyPatch) -> None:
    """A handler that closes must not take a stalled machine for a stuck reader: the tests read the lines afterwards."""
    monkeypatch.setattr(log_output, "CLOSE_S", 60.0)


def record(text: str) -> logging.LogRecord:
    return logging.LogRecord("trmq", logging.WARNING, __file__, 1, text, None, None)


def test_a_reader_that_stops_holds_up_nobody_and_is_told_what_it_missed() -> None:
    reader = StuckReader()
    handler = BackgroundHandler(reader.write, lines_max=10)
    handler.handle(record("first"))
    assert reader.stuck.wait(60)
    for number in range(100):
        handler.handle(record(f"line {number}"))  # must return although the pipe is blocked, or the test hangs
    assert handler.dropped == 90
    reader.reads.set()
    handler.close()
    assert reader.lines[0] == "first\n"
    assert reader.lines[1] == "90 log lines were dropped: they came faster than they were read\n"
    assert reader.lines[2:] == [f"line {number}\n" for number in range(10)]


def test_a_program_ends_although_its_log_is_stuck() -> None:
    reader = StuckReader()
    with background_log(reader.write) as handler:
        logging.getLogger("trmq.test").warning("a %s", "word")
        assert reader.stuck.wait(60)
        handler._thread.join = lambda timeout=None: None  # type: ignore[method-assign]  # no waiting for real
    reader.reads.set()


def test_everything_logged_goes_there_with_its_traceback() -> None:
    written: list[bytes] = []
    with background_log(written.append):
        try:
            raise KeyError("lost")
        except KeyError:
            logging.getLogger("trmq.test").exception("it failed")
    text = b"".join(written).decode()
    assert re.match(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} ERROR   trmq\.test: it failed\nTraceback", text)
    assert text.endswith("KeyError: 'lost'\n")


def test_a_line_that_is_no_text_is_written_all_the_same() -> None:
    written: list[bytes] = []
    handler = BackgroundHandler(written.append)
    handler.handle(record("it \udcff failed"))
    handler.close()
    assert written == [b"it \\udcff failed\n"]


def test_a_write_that_fails_loses_one_line() -> None:
    written: list[bytes] = []

    def write(data: bytes) -> None:
        if not written:
            written.append(b"")
            raise BrokenPipeError
        written.append(data)

    with background_log(write):
        logging.getLogger("trmq.test").warning("one")
        logging.getLogger("trmq.test").warning("two")
    assert written[0] == b""
    assert [line[24:] for line in written[1:]] == [b"WARNING trmq.test: two\n"]


def test_a_json_line_is_an_object(tmp_path: Path) -> None:
    path = tmp_path / "logs" / "broker.log"
    with background_log(log_file=path, log_format="json", log_level="debug"):
        logging.getLogger("trmq.test").debug("a\n%s", "word")
        logging.getLogger("others").info("not ours: only warnings")
    (line,) = path.read_text().splitlines()
    found = json.loads(line)
    assert datetime.fromisoformat(found.pop("time")).tzinfo is not None
    assert found == {"level": "DEBUG", "logger": "trmq.test", "message": "a\nword"}


def test_a_full_file_is_renamed_and_the_oldest_goes(tmp_path: Path) -> None:
    write = RotatingFile(tmp_path / "log", bytes_max=10, files_max=3)
    for word in (b"one\n", b"two\n", b"three\n", b"longer than a file\n", b"four\n", b"five\n"):
        write(word)
    write.close()
    found = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert found == {"log": b"four\nfive\n", "log.1": b"longer than a file\n", "log.2": b"three\n"}


def test_the_log_goes_on_after_there_was_no_descriptor_for_a_new_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the log stayed silent until the server restarted."""
    write = RotatingFile(tmp_path / "log", bytes_max=5)
    write(b"one\n")
    with monkeypatch.context() as patch:
        patch.setattr(log_output, "FileIO", Mock(side_effect=OSError("Too many open files")))
        with pytest.raises(OSError, match="Too many"):
            write(b"lost\n")
    write(b"two\n")
    write.close()
    assert (tmp_path / "log").read_bytes() == b"two\n"


def test_a_log_file_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--log-file .* cannot be written \(Is a directory\)"), background_log(log_file=tmp_path):
        pass


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_a_line_of_any_length_takes_little_room(tmp_path: Path, log_format: Literal["text", "json"]) -> None:
    """A line may contain a name chosen by any peer, and a thousand lines may be queued."""
    path = tmp_path / "log"
    with background_log(log_format=log_format, log_file=path):
        logging.getLogger("trmq.test").warning("the broker %s", "x" * 1_000_000)
    line = path.read_text()
    assert "the broker xxx" in line
    assert len(line) < 2_000
    if log_format == "json":
        assert json.loads(line)


def test_a_full_pipe_that_does_not_block_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Busy retries would use a whole core and take the GIL from the event loop."""
    pipe = Mock(**{"write.side_effect": [2, None, 3]})
    monkeypatch.setattr(log_output, "FileIO", Mock(return_value=pipe))
    monkeypatch.setattr("select.select", pipe.wait)
    log_output.standard_error()(b"line\n")
    assert [call[0] for call in pipe.method_calls] == ["write", "write", "wait", "write"]


def test_a_log_file_may_be_a_pipe() -> None:
    """In a container, /dev/stdout is a pipe. It never reaches the size limit."""
    reading, writing = os.pipe()
    with open(reading, "rb") as reader:
        with open(writing, "wb"):
            write = RotatingFile(Path(f"/dev/fd/{writing}"), bytes_max=5)
        write(b"one\n")
        write(b"two\n")
        write.close()
        assert reader.read() == b"one\ntwo\n"
