"""The translation of the pages."""

import re
from typing import get_args

from support.source_tree import ROOT
from trmq.cluster_ops.survey.causes import Cause
from trmq.wire.fate import DetourState, GroupState

STATIC = ROOT / "src/trmq/console/static"


def test_each_text_has_a_translation_with_the_same_values():
    used = {text for file in STATIC.rglob("*.js") for text in re.findall(r'\bt\("([^"]+)"', file.read_text("utf-8"))}
    chinese = dict(re.findall(r'"(.+)": "(.+)",', (STATIC / "zh.js").read_text("utf-8")))
    assert used == set(chinese)
    for text, translation in chinese.items():
        assert set(re.findall(r"{\w+}", text)) == set(re.findall(r"{\w+}", translation))


def test_each_cause_and_each_fate_has_a_title_and_a_chinese_sentence():
    def keys(file):
        return set(re.findall(r"^  (\w+): ", (STATIC / file).read_text("utf-8"), re.MULTILINE))

    states = set(get_args(GroupState)) - {"unknown"}  # the server's sentence says why
    assert (keys("pages/findings.js"), keys("pages/fate.js")) == (set(Cause), states)
    assert keys("zh_sentences.js") == {*Cause, *states, *get_args(DetourState)}
