"""A user's text stays text: in the input of `trmq produce`, in output and in logs."""

from __future__ import annotations

import json
import logging

import pytest

from trmq.cli.base.output import Output, show, show_one
from trmq.cli.tools.input_lines import LineCutter
from trmq.errors import MessageIllegal
from trmq.runtime.log_output import JsonFormatter, TextFormatter

ACTIVE = "\x1b[2J\x9b\u2028\x85\r\u202e世界"


def cut(data, size):
    cutter = LineCutter()
    return [line for at in range(0, len(data) + size, size) for line in cutter.feed(data[at : at + size])]


@pytest.mark.parametrize("size", [1, 2, 3, 100])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_input_with_a_byte_order_mark_gives_the_same_lines(encoding, size):
    assert cut("\ufeffone\r\n\r\n上😀".encode(encoding), size) == [b"one", b"", "上😀".encode()]


@pytest.mark.parametrize("line", [b"\xff", b"\xef\xbb", b"\0a\0b", "商店".encode("gbk")])
def test_other_input_stays_as_it_is(line):
    assert cut(line, 1) == [line]


def test_damaged_utf16_is_refused():
    with pytest.raises(MessageIllegal, match="begins like utf-16-le, but is not"):
        cut("\ufeffone".encode("utf-16-le")[:-1], 100)


def test_output_for_people_has_no_control_character_and_no_false_field(capsys):
    show_one({"tag": "paid\ntries  0", "body": ACTIVE}, Output.table)
    assert capsys.readouterr().out == "tag   paid\n      tries  0\nbody  \\u001b[2J\\u009b\\u2028\\u0085\\u000d\\u202e世界\n"
    show([{"body": ACTIVE}], Output.table)
    assert capsys.readouterr().out.replace("\n", "").isprintable()


@pytest.mark.parametrize("output", [Output.json, Output.jsonl])
def test_json_is_one_line_with_the_same_text(capsys, output):
    show([{"body": ACTIVE}], output)
    (line,) = capsys.readouterr().out.splitlines()
    assert line.isprintable()
    assert json.loads(line.strip("[]")) == {"body": ACTIVE}


def test_a_clients_text_begins_no_line_of_the_log():
    record = logging.LogRecord("trmq", logging.INFO, "", 0, "group %s", (f"{ACTIVE}\nERROR",), None)
    first, second = TextFormatter().format(record).splitlines()
    assert (first.isprintable(), second) == (True, "    ERROR")
    (line,) = JsonFormatter().format(record).splitlines()
    assert json.loads(line)["message"] == record.getMessage()
