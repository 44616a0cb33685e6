"""Narrows the console's samples to the topics and consumer groups that a visitor may see."""

from __future__ import annotations

import copy
import re
from collections.abc import Set

from trmq.wire.visible_names import ALL_NAMES, VisibleNames

from .views import View
from .watcher import Watcher

NAME = re.compile(r"[%|+\w-]+")
SENTENCES = "problems", "warnings", "retention_warnings"
"""The lists of a broker group whose sentences may name a topic or a consumer group, such as one that keeps the disk full."""


def seen_by(names: VisibleNames, watcher: Watcher) -> Watcher:
    """A copy of the watcher for one request, whose tables have only the rows with these names."""
    if names == ALL_NAMES:
        return watcher
    narrowed = copy.copy(watcher)
    narrowed.topics = {topic: _with_visible_groups(names, row) for topic, row in watcher.topics.items() if names.shows_topic(topic)}
    narrowed.groups = [row for row in watcher.groups if names.shows_group(row["group"])]
    hidden = {topic for topic in watcher.topics if topic not in narrowed.topics}
    hidden -= {group["broker"] for group in watcher.picture.groups}  # each broker group has a topic of its name
    hidden |= {row["group"] for row in watcher.groups if not names.shows_group(row["group"])}
    narrowed.picture = copy.copy(watcher.picture)
    narrowed.picture.groups = [_without_names(hidden, group) for group in watcher.picture.groups]
    return narrowed


def topic_page(names: VisibleNames, page: View) -> View:
    """The page of a topic, without the groups that the visitor may not see. The brokers have told these to the console's own user."""
    return _with_visible_groups(names, page) | {"numbers": _with_visible_groups(names, page["numbers"])}


def _without_names(hidden: Set[str], group: View) -> View:
    """A broker group whose sentences have three dots in the place of each hidden name."""

    def masked(sentence: str) -> str:
        return NAME.sub(lambda word: "..." if word[0] in hidden else word[0], sentence)

    members = [member | {"problem": masked(member["problem"])} if member.get("problem") else member for member in group["members"]]
    return group | {key: list(map(masked, group[key])) for key in SENTENCES if key in group} | {"members": members}


def _with_visible_groups(names: VisibleNames, row: View) -> View:
    """A topic's row, whose lists name only visible groups."""
    lists = {key: list(filter(names.shows_group, row[key])) for key in ("groups", "until_read") if row.get(key)}
    if row.get("held"):
        lists["held"] = [one for one in row["held"] if names.shows_group(one["group"])]
    return row | lists
