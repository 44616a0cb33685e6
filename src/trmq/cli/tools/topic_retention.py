"""The flags --keep and --until-read of `trmq topic create`, and the retention in `trmq topic show`."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from trmq.client import Client
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.changes import masters_of
from trmq.cluster_ops.survey.retention_time import SECONDS, reserved_hours, time_text
from trmq.common.plain_text import amount, escape_controls
from trmq.errors import ConfigError, RemoteRefused
from trmq.wire.retention import BROKERS_TIME, GROUP_SEPARATOR, HOUR_MS, RESERVE_TIME, UNTIL_READ, RetentionRule, check_retention


def retention_attributes(keep: str | None, until_read: str | None) -> dict[str, str]:
    """Convert `--keep` and `--until-read` into topic attributes. A flag that is None gives none. Raises `ConfigError`."""
    attributes = {}
    if keep == "default":
        attributes[RESERVE_TIME] = BROKERS_TIME
    elif keep is not None:
        if (found := re.fullmatch("([1-9][0-9]{0,6})([dhms])", keep)) is None:
            raise ConfigError(f"--keep {keep}: give a whole number with its unit, such as 30m, 12h or 7d, or the word default")
        attributes[RESERVE_TIME] = f"{int(found[1]) * SECONDS[found[2]] / 3600:.7f}".rstrip("0").rstrip(".")
    if until_read is not None:
        attributes[UNTIL_READ] = GROUP_SEPARATOR.join(filter(None, map(str.strip, until_read.split(","))))
    if (complaint := check_retention(attributes)) is not None:
        raise ConfigError(f"--until-read: {complaint.replace(f'separated by {GROUP_SEPARATOR}', 'separated by commas')}")
    return attributes


async def masters_with(mq: Client, topic: str, cluster: str | None) -> list[str]:
    """The addresses of the masters that have the topic."""
    in_cluster = {info.broker_name for info in await mq.admin.masters(cluster)}
    return [address for name, address in (await masters_of(mq, topic)).items() if name in in_cluster]


async def _attributes(mq: Client, topic: str, addresses: Sequence[str]) -> dict[str, Mapping[str, str]]:
    """The topic's attributes at each of these masters, by address. They are empty where the topic does not exist."""
    configs = {address: await Internals(mq.admin).topic_config(address, topic) for address in addresses}
    return {address: {} if config is None else config.attributes for address, config in configs.items()}


async def refuse_to_hide(mq: Client, topic: str, wanted: Mapping[str, str], addresses: Sequence[str]) -> None:
    """Raises `ConfigError` if the new rule is stricter at one of these masters, and the topic has messages that are too old for it."""
    stricter = []
    for address, known in (await _attributes(mq, topic, addresses)).items():
        new = RetentionRule.of({**known, **wanted})
        brokers_hours = await reserved_hours(mq, address)
        if new.is_stricter(RetentionRule.of(known), brokers_hours):
            stricter.append((new.hours_or(brokers_hours), new))
    if not stricter:
        return
    internals = Internals(mq.admin)
    hours, new = min(stricter, key=lambda one: one[0])
    queues = await mq.admin.topic_stats(topic)
    before_ms = internals.wall_ms() - round(hours * HOUR_MS)
    if messages := await internals.count_before(queues, before_ms):
        once = ", once they are read" if new.groups else ""
        effect = f"lets the broker delete them{once}" if new.hours is None else f"hides them for ever{once}, and frees no disk"
        raise ConfigError(
            f"topic {topic} has {messages:,} messages that are older than {time_text(hours)}; this {effect}: add --yes to do it"
        )


async def tell_retention(mq: Client, topic: str, wanted: Mapping[str, str], addresses: Sequence[str]) -> None:
    """Print the rule that the brokers have now. Raises `ConfigError` if one has ignored it, as Apache's do before version 5."""
    found = await _attributes(mq, topic, addresses)
    if lacking := [address for address, known in found.items() if not wanted.items() <= known.items()]:
        raise ConfigError(f"{', '.join(lacking)} ignored the retention of topic {topic}: only trmq's brokers have one for each topic")
    rule = RetentionRule.of(next(iter(found.values())))
    print(escape_controls(f"its messages are kept {_kept(rule.hours, rule.groups)}"))
    for group in rule.groups if UNTIL_READ in wanted else ():
        with suppress(RemoteRefused):  # this user may not ask
            if await mq.admin.group(group) is None:
                print(f"group {group} does not exist yet: no file with a message of {topic} expires until it has read it", file=sys.stderr)


def _kept(hours: float | None, groups: tuple[str, ...] | list[str]) -> str:
    """A retention rule in words, to follow "kept". `hours` is None for the broker's own time."""
    time = "for the broker's time (fileReservedTime)" if hours is None else f"for {time_text(hours)}"
    return f"{time}, and until read by {', '.join(groups)}" if groups else time


def retention_for_people(row: Mapping[str, Any]) -> dict[str, str]:
    """The lines about retention in `trmq topic show`, from a row of `topic_rows`. A topic without a rule of its own has none."""
    lines = {"kept": _kept(row["keep_hours"], row["until_read"])} if row["keep_hours"] or row["until_read"] else {}
    holders = [f"{amount(one['bytes'])} at {one['broker']} for {one['group'] or 'its time'}" for one in row["held"]]
    return lines | ({"holds expired files": ", ".join(holders)} if holders else {})
