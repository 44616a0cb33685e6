"""Narrows the console's samples to the topics and consumer groups that a visitor may see."""

from __future__ import annotations

import copy

from trmq.wire.visible_names import ALL_NAMES, VisibleNames

from .views import View
from .watcher import Watcher


def seen_by(names: VisibleNames, watcher: Watcher) -> Watcher:
    """A copy of the watcher for one request, whose tables have only the rows with these names."""
    if names == ALL_NAMES:
        return watcher
    narrowed = copy.copy(watcher)
    narrowed.topics = {topic: _with_visible_groups(names, row) for topic, row in watcher.topics.items() if names.shows_topic(topic)}
    narrowed.groups = [row for row in watcher.groups if names.shows_group(row["group"])]
    return narrowed


def topic_page(names: VisibleNames, page: View) -> View:
    """The page of a topic, without the groups that the visitor may not see. The brokers have told these to the console's own user."""
    return _with_visible_groups(names, page) | {"numbers": _with_visible_groups(names, page["numbers"])}


def _with_visible_groups(names: VisibleNames, row: View) -> View:
    """A topic's row, whose lists name only visible groups."""
    lists = {key: list(filter(names.shows_group, row[key])) for key in ("groups", "until_read") if row.get(key)}
    if row.get("held"):
        lists["held"] = [one for one in row["held"] if names.shows_group(one["group"])]
    return row | lists
