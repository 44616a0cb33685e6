"""Asks each broker group for its share of the topics' numbers.

trmq's brokers give a thousand topics in one answer. Others get Apache's requests for each topic, and tell no stored bytes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

import attrs

from trmq.client import Client
from trmq.client.core.broker_groups import GroupAddresses
from trmq.client.core.broker_health import UNREACHABLE_HINT
from trmq.client.core.parallel import ask_each, ask_together
from trmq.client.internals import Internals
from trmq.errors import RemoteRefused
from trmq.wire import fastjson
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.report import BrokerStatsData
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request, usual_code
from trmq.wire.names import is_system_group
from trmq.wire.retention import NO_RULE, Holder, RetentionRule
from trmq.wire.topic_numbers import TopicNumbers, TopicNumbersPage
from trmq.wire.visible_names import HIDDEN_GROUPS

from .reports import is_denial

Ask = Callable[[int, Mapping[str, str]], Awaitable[bytes]]
"""Sends a request to one broker group, and returns the answer's body."""
PAGE_S = 10.0
"""The timeout of one request. After a restart, a broker first opens each queue of a page."""


@attrs.frozen
class Shares:
    """One broker group's numbers for each topic.

    `unknown` is a sentence about what the group has not told. With `is_missing`, it has told nothing.
    """

    topics: Mapping[str, Mapping[str, Any]]
    unknown: str = ""
    is_missing: bool = False


async def shares_of(mq: Client, groups: Mapping[str, GroupAddresses], topics: Sequence[str], *, in_pages: bool) -> list[Shares]:
    """Ask all broker groups at once for their numbers of `topics`. A group that fails gives a `Shares` with `is_missing`.

    With `in_pages`, the shares may have further topics. Without it, `topics` has one name.
    """
    fields = {} if in_pages else {"topic": topics[0]}

    async def ask(group: str, code: int, asked: Mapping[str, str]) -> bytes:
        return bytes((await Internals(mq.admin).broker_groups.ask({group: groups[group]}, code, asked, timeout=PAGE_S))[group].body)

    found, failures = await ask_each(sorted(groups), lambda group: _of_group(partial(ask, group), group, topics, fields))
    reasons = {group: str(error).removesuffix(UNREACHABLE_HINT) for group, error in failures.items()}
    return [
        *found.values(),
        *(Shares({}, f"The numbers do not include broker group {group}: {why}.", True) for group, why in reasons.items()),
    ]


async def _of_group(ask: Ask, group: str, topics: Sequence[str], fields: Mapping[str, str]) -> Shares:
    """Get the shares of one broker group: with trmq's request, or with Apache's requests if the broker does not know that one."""
    try:
        return Shares(await _in_pages(ask, group, fields))
    except RemoteRefused as error:
        if error.code == ResponseCode.TOPIC_NOT_EXIST:
            return Shares({})
        if not is_unknown_request(error.code, error.remark):
            raise
    found: dict[str, dict[str, Any]] = {}

    async def one(topic: str) -> None:
        if (share := await _as_apache_tells(ask, topic)) is not None:
            found[topic] = share

    await ask_together(topics, one)
    return Shares(found, f"Broker group {group} does not tell the stored bytes of a topic: it runs Apache RocketMQ, or an older trmq.")


async def _in_pages(ask: Ask, group: str, fields: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Ask a trmq broker for page after page of TRMQ_GET_TOPIC_NUMBERS. Returns topic -> share."""
    found: dict[str, dict[str, Any]] = {}
    while True:
        page = decode_body(await ask(RequestCode.TRMQ_GET_TOPIC_NUMBERS, fields), TopicNumbersPage)
        found |= {topic: _share(group, topic, numbers) for topic, numbers in page.topics.items()}
        if page.next_after <= fields.get("after", ""):
            return found
        fields = {"after": page.next_after}


def _share(group: str, topic: str, numbers: TopicNumbers) -> dict[str, Any]:
    """Turn a trmq broker's numbers of one topic into a share."""
    damaged = (
        f"The numbers do not include {numbers.unreadable_queues} unreadable queues of {topic} in broker group {group}: run `trmq store "
        "check`."
    )
    notes = [note for note, count in ((damaged, numbers.unreadable_queues), (HIDDEN_GROUPS, numbers.hidden_groups)) if count]
    return {
        "queues": numbers.queues,
        "messages": numbers.messages,
        "bytes": numbers.bytes,
        "bytes_estimated": numbers.is_estimate,
        "in_per_s": numbers.in_per_s,
        "bytes_in_per_s": numbers.bytes_in_per_s,
        "out_per_s": numbers.out_per_s,
        "groups": numbers.groups,
        "retention": RetentionRule(numbers.keep_hours, tuple(numbers.until_read)),
        "held": [
            {"broker": group, "group": name, "bytes": size, "remedy": Holder(topic, name).remedy()}
            for name, size in numbers.held_bytes.items()
        ],
        "unknown": " ".join(notes),
    }


async def _as_apache_tells(ask: Ask, topic: str) -> dict[str, Any] | None:
    """Collect the share of one topic with Apache's requests. Returns None if the broker does not have the topic.

    A number stays None if these requests do not give it, or if access control refuses them.
    """
    share: dict[str, Any] = dict.fromkeys(("queues", "messages", "bytes", "in_per_s", "bytes_in_per_s", "out_per_s", "groups"))
    share |= {"bytes_estimated": False, "retention": NO_RULE, "held": [], "unknown": ""}
    try:
        queues = (fastjson.loads(await ask(RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic})).get("offsetTable") or {}).values()
        share |= {"queues": len(queues), "messages": sum(int(one["maxOffset"]) - int(one["minOffset"]) for one in queues)}
        groups = fastjson.loads(await ask(RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})).get("groupList") or ()
        share["groups"] = [group for group in groups if not is_system_group(group)]
        share["in_per_s"] = await _rate(ask, "TOPIC_PUT_NUMS", topic)
        share["bytes_in_per_s"] = await _rate(ask, "TOPIC_PUT_SIZE", topic)
        share["out_per_s"] = sum([await _rate(ask, "GROUP_GET_NUMS", f"{topic}@{group}") for group in groups], 0.0)
    except RemoteRefused as error:
        if error.code == ResponseCode.TOPIC_NOT_EXIST:
            return None
        if not is_denial(error):
            raise
        share["unknown"] = f"Some numbers need more permissions: {error.remark}."
    return share


async def _rate(ask: Ask, name: str, key: str) -> float:
    """The last minute's rate per second of the broker's statistic `name` for `key`."""
    try:
        body = await ask(RequestCode.VIEW_BROKER_STATS_DATA, {"statsName": name, "statsKey": key})
    except RemoteRefused as error:
        if usual_code(error.code, error.remark) != ResponseCode.SYSTEM_ERROR:
            raise
        return 0.0  # the broker has counted nothing of this since its start
    return decode_body(body, BrokerStatsData).stats_minute.tps
