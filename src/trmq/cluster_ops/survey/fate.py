"""Tells an operator a message's fate: whether it still waits for its time or its transaction, and how far each consumer group is with it.

Each broker group answers with what it knows (`wire.fate`). This module joins the answers, and makes the sentences.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any

from msgspec.structs import replace

from trmq.client import Client, Received
from trmq.client.admin.inquiries import Told
from trmq.common.plain_text import count_of
from trmq.errors import RouteNotFound
from trmq.message import CHECK_MAX_TOPIC, UNIQ_KEY, MessageQueue
from trmq.wire.fate import Detour, MessageFate, Standing, origin_of
from trmq.wire.waiting import real_topic_of

from .waiting import gaps_of

DOUBTS = {
    "denied": "The user may not see this group: the user needs the permission Get on the group.",
    "broadcasting": "The group broadcasts, and each consumer keeps its own offsets.",
    "static": "The topic is static: compare the message's offset with `trmq group show`.",
    "leases": "The message is not finished. Only a master that has loaded its pop state knows whether it was popped: ask again later.",
    "apache_pop": "The message was popped. This broker does not tell whether it was acknowledged.",
}
"""The sentence for each reason why a group's state is unknown."""
APACHE = (
    "Broker group {} runs Apache RocketMQ or an earlier trmq. It does not tell which popped messages are acknowledged, so `passed` may "
    "only mean that the message was popped, if the group uses pop and has no consumer online. Nor does it tell whether a transaction is "
    "open, or an offset was reset."
)
VALUES = "retries", "at_ms", "behind", "online", "pops", "filter", "moved_ms", "resent", "reason"
"""The fields of a `Standing` that a group's row has beside its sentence."""


async def fate_of(mq: Client, message: Received) -> dict[str, Any]:
    """Ask the brokers for the fate of a message. For a retry or a dead letter, it is the fate of the original.

    The result has these keys: `topic` is the original's topic. `waiting` says why the message is not in that topic, or is None. `groups`
    has a row for each consumer group. `unknown` has sentences about what the brokers could not tell.
    """
    topic = origin_of(message.queue.topic, message.properties)
    is_copy = real_topic_of(message.queue.topic, message.properties) != topic
    return await _fate(mq, topic, message.properties.get(UNIQ_KEY), None if is_copy else (message.queue, message.offset), message)


async def fate_at(mq: Client, queue: MessageQueue, offset: int) -> dict[str, Any]:
    """`fate_of` for a message that retention has deleted. Its unique key is gone with it, so only the groups' offsets can be compared."""
    return await _fate(mq, queue.topic, None, (queue, offset), None)


async def _fate(
    mq: Client, topic: str, key: str | None, place: tuple[MessageQueue, int] | None, message: Received | None
) -> dict[str, Any]:
    """Ask the broker groups of `topic`, and build the result of `fate_of`.

    `place` is the original's queue and offset, if they are known.
    """
    try:
        told = await mq.admin.inquiries.fate(topic, key, place, message)
    except RouteNotFound:
        return {"topic": topic, "waiting": None, "groups": [], "unknown": [f"No broker has the topic {topic} now."]}
    unknown = gaps_of(told) + [APACHE.format(name) for name in told.apache]
    unknown += dict.fromkeys(sentence for answer in told.answers.values() for sentence in answer.unknown)
    if message is not None and not key:
        unknown.append(f"The message has no {UNIQ_KEY}, so its retries and dead letters cannot be found.")
    detour = next((answer.detour for answer in told.answers.values() if answer.detour is not None), None)
    if detour is not None:
        waiting = {"state": detour.state, "text": _detour_text(detour), "at_ms": detour.at_ms}
        return {"topic": topic, "waiting": waiting, "groups": [], "unknown": unknown}
    return {"topic": topic, "waiting": None, "groups": _group_rows(told), "unknown": unknown}


def _group_rows(told: Told[MessageFate]) -> list[dict[str, Any]]:
    """One row for each consumer group that any broker names, with its state and a sentence about it."""
    # The answer of the broker group that has the original.
    home = next((answer for answer in told.answers.values() if answer.ahead is not None), None)
    standings: dict[str, list[Standing]] = {group: [] for answer in told.answers.values() for group in answer.groups}
    for answer in told.answers.values():
        for one in answer.standings:
            standings[one.group].append(one)
    rows = []
    for group, own in sorted(standings.items()):
        one = _deciding(own) or _without_offset(group, home)
        text = _text(one, expired=home is not None and home.expired)
        rows.append({"group": group, "state": one.state, "text": text, "values": {name: getattr(one, name) for name in VALUES}})
    return rows


def _deciding(standings: list[Standing]) -> Standing | None:
    """Choose which of one group's standings, with the original and with its copies, tells the message's fate. None if there is none.

    The newest copy decides, because a consumer makes a retry before its offset passes the original. The original decides if a later reset
    has gone back to it, or if the filter rejects it and the copy was resent from the dead letters.
    """
    original = next((one for one in standings if not one.is_copy), None)
    copy = max((one for one in standings if one.is_copy), key=lambda one: (one.stored_ms, one.retries), default=None)
    if original is None or copy is None:
        return original or copy
    is_repeated = original.state in ("waiting", "in_work", "retry") and (original.moved_ms or 0) > copy.stored_ms
    # The offsets were reset after the message became a dead letter, and are past the original. The reset may have gone back to the message,
    # or may have been for other messages. The sentence names both.
    if copy.state == "dead" and original.state == "passed" and (original.moved_ms or 0) > copy.stored_ms:
        return replace(copy, moved_ms=original.moved_ms)
    return original if is_repeated or (original.state == "filtered" and copy.resent) else copy


def _without_offset(group: str, home: MessageFate | None) -> Standing:
    """The standing of a consumer group that the message's own broker (`home`) does not know, as after a broker group was added."""
    if home is None:
        return Standing(group, "unknown")
    return Standing(group, "expired") if home.expired else Standing(group, "waiting", behind=home.ahead)


# --- the words


def _text(one: Standing, *, expired: bool) -> str:
    """The sentences for one group's standing. `expired` says that retention has deleted the original."""
    if one.state == "unknown":
        return DOUBTS.get(one.doubt or "", "The group has no copy of the message, and no broker that answered has the original.")
    if one.state == "filtered":
        return f"The group's filter rejects the message: {one.filter}"
    if one.state == "expired":
        return "Retention deleted the message before the group finished it."
    if one.state == "dead":
        tries = f" after {count_of(one.retries, 'attempt')}" if one.retries else ""
        again = (
            f"If the reset at {_time(one.moved_ms)} moved the group back to this message, the group has finished it since. "
            if one.moved_ms
            else ""
        )
        return f"{again}The message became a dead letter at {_time(one.at_ms)}{tries}" + (f": {one.reason}" if one.reason else ".")
    text = _passed(one, expired) if one.state == "passed" else _unfinished(one)
    return f"Resent from the dead letters. {text}" if one.resent else text


def _unfinished(one: Standing) -> str:
    """The sentences for a message that waits in its queue, waits for a retry, or is with a consumer."""
    subject = f"Retry {one.retries}" if one.retries else "It"
    if one.state == "retry":
        text = f"{subject} is due at {_time(one.at_ms)}."
    elif one.state == "waiting":
        text = f"{subject} waits behind {count_of(one.behind, 'other')}." if one.behind else f"{subject} is the next in its queue."
    elif not one.certain:
        return (
            f"{subject} was popped, and is being processed or was given back. Without an ack, its invisible time ends at "
            f"{_time(one.at_ms)}."
        )
    elif one.pops:
        return f"{subject} is with a consumer."
    else:
        return f"{subject} was fetched by a consumer, which has not committed an offset beyond it."
    if not one.online:
        return f"{text} No consumer is connected."
    return text if one.filter is not None else f"{text} The group's consumers do not subscribe to this topic."


def _passed(one: Standing, expired: bool) -> str:
    """The sentence for a message that the group's offset has passed.

    An offset does not tell consumed from skipped, so the text names each way in which the group may have skipped it.
    """
    if one.retries:
        return f"The group finished it in retry {one.retries}."
    ways = {
        "it had expired": expired,
        f"the reset at {_time(one.moved_ms)} skipped it": one.moved_ms is not None,
        "the group started at a later offset": one.began_later and not one.resent,
        "a filter rejected it (no consumer is connected to tell)": one.filter is None and not one.resent,
    }
    doubts = [way for way, is_possible in ways.items() if is_possible]
    return "The group has finished the message" + (f", unless {', or '.join(doubts)}." if doubts else ".")


def _detour_text(detour: Detour) -> str:
    """The sentences that say why a timer or a transactional message is not in its topic."""
    at = _time(detour.at_ms)
    transaction = f"The transaction of producer group {detour.producer_group}"
    checks = f" The broker has asked the producers {count_of(detour.checks, 'time')}." if detour.checks else ""
    return {
        "timer": f"It is a pending scheduled message, due at {at}.",
        "recalled": f"The message was scheduled for {at} and then recalled, so no group gets it.",
        "transaction": f"{transaction} is open since {at}. No group gets the message before its commit.{checks}",
        "rolled_back": f"{transaction} was rolled back, so no group gets the message.",
        "discarded": (
            f"{transaction} has exceeded the maximum number of checks, and is in {CHECK_MAX_TOPIC}: `trmq message resume "
            f"{detour.offset_message_id}`."
        ),
        "uncommitted": f"{transaction} has not committed. This broker does not tell whether it is open or was rolled back.",
        "ended": "The message is no longer pending, but the broker finds no copy in its topic.",
    }[detour.state]


def _time(ms: int | None) -> str:
    """Format a time in ms as local time. It names the time zone, because a console's reader may be in another one."""
    return datetime.fromtimestamp((ms or 0) / 1000).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")
