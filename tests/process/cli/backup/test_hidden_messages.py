"""A broker with many timed topics changes its table of deletions every few seconds. A backup must not begin again each time."""

import json

import pytest

from trmq.log.base import deleted_topics
from trmq.store_ops.backup.store_view import StoreView


@pytest.mark.parametrize(("name", "again"), [("<A", False), ("!A", False), ("A", True)])
def test_only_a_deletion_needs_another_pass(tmp_path, name, again):
    (tmp_path / "trmq").mkdir()
    before = StoreView(tmp_path, tmp_path / "commitlog")
    (tmp_path / deleted_topics.PATH).write_text(json.dumps({"deletedTopics": {name: 100}}))
    assert (before.deletion_until(StoreView(tmp_path, tmp_path / "commitlog")) is not None) == again
