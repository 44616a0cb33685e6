"""Formats, system names and mechanisms have one home each in the product. Other modules import them from there."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

import pytest

from source_tree import ROOT

SOURCE = ROOT / "src" / "trmq"
HOMES = {
    "permission bits": (r"^[\w, ]*\b(READ|WRITE|INHERIT)\b[\w, ]* = \(?\d|perm(ission)? & ~?\d", {"message.py", "grpc/schema.py"}),
    "flag bits as numbers": (r"flags? & ~?\d", set()),
    "the record's fixed size": (r"[=<>+] 91\b", {"record.py"}),
    "the record's magic numbers": (rf"\b({0xDAA320A7}|{0xDAA320AB}|{0xCBD43194})\b", {"record.py"}),
    "the queue unit": (r"'>qiq'", {"log/base/index_files.py"}),
    "system topics": (r"'(TBW102|SCHEDULE_TOPIC_XXXX|SELF_TEST_TOPIC|%RETRY%|%DLQ%|RMQ_SYS_|rmq_sys_\w)|_REPLY_TOPIC'", {"message.py"}),
    "system groups": (r"'(TOOLS_CONSUMER|CLIENT_INNER_PRODUCER|CID_)", {"wire/names.py"}),
    "tag expressions": (r"'TAG'|(= |split\()'\|\|'", {"message_filter.py"}),
    "atomic file replacement": (r"['}]\.(new|tmp)'", {"durable_file.py"}),
    "timer properties": (r"\bTIMER_DELAY_SEC\b", {"message.py", "log/base/timer_code.py"}),
}
"""Subject -> a pattern for the code without docstrings and comments, and the files in which it is found."""


@cache
def sources() -> dict[str, str]:
    return {path.relative_to(SOURCE).as_posix(): code_of(path) for path in SOURCE.rglob("*.py")}


def code_of(path: Path) -> str:
    tree = ast.parse(path.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = ...
    return ast.unparse(tree)


@pytest.mark.parametrize("subject", HOMES)
def test_it_has_one_home(subject: str) -> None:
    pattern, homes = HOMES[subject]
    assert {name for name, code in sources().items() if re.search(pattern, code, re.MULTILINE)} == homes


def test_no_event_is_armed_again_by_hand() -> None:
    """`trmq.runtime.signals` does that."""
    pattern = r"await (self\.\w+)\.wait\(\)\s+\1 = trio\.Event\(\)|(self\.\w+)\.set\(\)\s+\2 = trio\.Event\(\)"
    assert [name for name, code in sources().items() if re.search(pattern, code)] == []


def test_the_store_names_no_system_topic() -> None:
    assert not re.search(r"\b[A-Z_]+_TOPIC\b", sources()["log/store.py"])
