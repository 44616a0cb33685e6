"""Narrows the console's samples to the topics and consumer groups that a visitor may see."""

from __future__ import annotations

import copy
import re
from collections.abc import Set
from typing import Any

from trmq.message import DLQ_PREFIX
from trmq.wire.retention import Holder
from trmq.wire.visible_names import ALL_NAMES, VisibleNames

from .views import View
from .watcher import NO_BROKER_YET, Sampled, Watcher

NAME = re.compile(r"[%|+\w-]+")
SUBSCRIBED_TOPIC = re.compile(r"(?:^|, )([%|+\w-]+)")
"""The topics in a list such as "orders, payments (paid || refunded)"."""
SENTENCES = "problems", "warnings", "retention_warnings"
"""The lists of a broker group whose sentences may name a topic or a consumer group, such as one that keeps the disk full."""
ABOUT_TOPICS = "topics", "findings", "queues", "members"
"""The parts of a consumer group's row or page that name its topics."""
MASK = "..."
WITHHELD = "this broker group needs an operator's attention: a user with the permission Get on the cluster sees why"
SAMPLE_FAILED = "the last refresh has failed, or is partial: a user with the permission Get on the cluster sees why"


def seen_by(names: VisibleNames, watcher: Watcher) -> Watcher:
    """A copy of the watcher for one request, whose tables have only the rows with these names."""
    if names == ALL_NAMES:
        return watcher
    narrowed = copy.copy(watcher)
    narrowed.topics = {topic: _with_visible_groups(names, row) for topic, row in watcher.topics.items() if names.shows_topic(topic)}
    narrowed.groups = [group_page(names, row["group"], row) for row in watcher.groups if names.shows_group(row["group"])]
    narrowed.sampled = {name: _without_cause(sampled) for name, sampled in watcher.sampled.items()}
    narrowed.picture = copy.copy(watcher.picture)
    narrowed.picture.groups = [_broker_group(names, group) for group in watcher.picture.groups]
    return narrowed


def topic_page(names: VisibleNames, page: View) -> View:
    """The page of a topic, without the groups that the visitor may not see. The brokers have told these to the console's own user."""
    return _with_visible_groups(names, page) | {"numbers": _with_visible_groups(names, page["numbers"])}


def group_page(names: VisibleNames, group: str, page: View) -> View:
    """The page or the row of a consumer group, without the names of those of its topics that the visitor may not see."""
    members = page["members"] if isinstance(page["members"], list) else []  # a row has only their number
    lists = [page.get("topics"), *(member["subscriptions"] for member in members)]
    topics = {topic for text in lists for topic in SUBSCRIBED_TOPIC.findall(text or "")}
    hidden = {topic for topic in topics if topic != group and not names.shows_topic(topic)}
    return page | {key: _masked(hidden, page[key]) for key in ABOUT_TOPICS if hidden and key in page}


def _broker_group(names: VisibleNames, group: View) -> View:
    """A broker group without its sentences, except those that say what the visitor's own topics and groups keep of the log.

    Any sentence may quote a broker, and nothing tells which of its words are names.
    """
    own = [sentence for sentence in group.get("retention_warnings", ()) if _names_visible_holder(names, sentence)]

    def with_sentences(holder: View) -> View:
        shown = {key: [one if one in own else WITHHELD for one in holder[key]] for key in SENTENCES if key in holder}
        return holder | {key: list(dict.fromkeys(sentences)) for key, sentences in shown.items()}

    def of_member(member: View) -> View:
        damage = {"damage": member["damage"] | {"findings": []}} if "damage" in member else {}
        return member | damage | {key: WITHHELD for key in ("problem", "last_refusal") if member.get(key)}

    sites = {"sites": with_sentences(group["sites"])} if "sites" in group else {}
    return with_sentences(group) | sites | {"members": list(map(of_member, group["members"]))}


def _names_visible_holder(names: VisibleNames, sentence: str) -> bool:
    holder = Holder.named_in(sentence)
    if holder is None:
        return False
    group = holder.topic.removeprefix(DLQ_PREFIX) if holder.topic.startswith(DLQ_PREFIX) else holder.group
    return names.shows_topic(holder.topic) and all(map(names.shows_group, filter(None, (group, holder.group))))


def _without_cause(sampled: Sampled) -> Sampled:
    """The state of a sample without the text of its error, which may name a topic or a group."""
    return sampled if sampled.error in ("", NO_BROKER_YET) else Sampled(sampled.ms, SAMPLE_FAILED)


def _masked(hidden: Set[str], value: Any) -> Any:
    """A text, or a list or a table of such values, with three dots in the place of each hidden name. A finding keeps its `cause`."""
    if isinstance(value, str):
        return NAME.sub(lambda word: MASK if word[0] in hidden else word[0], value)
    if isinstance(value, dict):
        return {key: one if key == "cause" else _masked(hidden, one) for key, one in value.items()}
    return [_masked(hidden, one) for one in value] if isinstance(value, list) else value


def _with_visible_groups(names: VisibleNames, row: View) -> View:
    """A topic's row, whose lists name only visible groups."""
    lists = {key: list(filter(names.shows_group, row[key])) for key in ("groups", "until_read") if row.get(key)}
    if row.get("held"):
        lists["held"] = [one for one in row["held"] if names.shows_group(one["group"])]
    return row | lists
