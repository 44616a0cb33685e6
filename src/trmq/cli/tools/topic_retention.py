"""The flags --keep and --until-read of `trmq topic create`, and the retention in `trmq topic show`."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Any

from trmq.client import Client
from trmq.client.admin.retention import count_before
from trmq.common.plain_text import amount, inert
from trmq.errors import ConfigError, RemoteRefused
from trmq.wire.retention import BROKERS_TIME, GROUP_SEPARATOR, HOUR_MS, RESERVE_TIME, UNTIL_READ, RetentionRule, check_retention

SECONDS = {"d": 86_400, "h": 3600, "m": 60, "s": 1}


def retention_attributes(keep: str | None, until_read: str | None) -> dict[str, str]:
    """Raises `ConfigError`."""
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


def _time(hours: float) -> str:
    """As --keep takes it."""
    seconds = max(1, round(hours * 3600))
    return next(f"{seconds // size}{unit}" for unit, size in SECONDS.items() if not seconds % size)


async def _attributes(mq: Client, topic: str, cluster: str | None, broker: str | None) -> dict[str, Mapping[str, str]]:
    """Those of the topic at each master that the command is about, by its address."""
    addresses = [broker] if broker else [info.address for info in await mq.admin.masters(cluster)]
    configs = {address: await mq.admin._topic_config(address, topic) for address in addresses}
    return {address: {} if config is None else config.attributes for address, config in configs.items()}


async def refuse_to_hide(mq: Client, topic: str, wanted: Mapping[str, str], cluster: str | None, broker: str | None) -> None:
    """Raises `ConfigError` if the new rule is stricter, and the topic has messages that are too old for it."""
    for known in (await _attributes(mq, topic, cluster, broker)).values() if wanted else ():
        old, new = RetentionRule.of(known), RetentionRule.of({**known, **wanted})
        if new.hours is not None and (new.hours < (old.hours or inf) or set(old.groups) - set(new.groups)):
            instance = mq.admin._instance
            before_ms = instance.host.wall_ms() - round(new.hours * HOUR_MS)
            if messages := await count_before(instance, await mq.admin.topic_stats(topic), before_ms):
                raise ConfigError(
                    f"topic {topic} has {messages:,} messages that are older than {_time(new.hours)}; this hides them for ever"
                    f"{', once they are read' if new.groups else ''}, and frees no disk: add --yes to do it"
                )
            return


async def tell_retention(mq: Client, topic: str, wanted: Mapping[str, str], cluster: str | None, broker: str | None) -> None:
    """Print the rule that the brokers have now. Raises `ConfigError` if one has ignored it, as Apache's do before version 5."""
    found = await _attributes(mq, topic, cluster, broker)
    if lacking := [address for address, known in found.items() if not wanted.items() <= known.items()]:
        raise ConfigError(f"{', '.join(lacking)} ignored the retention of topic {topic}: only trmq's brokers have one for each topic")
    rule = RetentionRule.of(next(iter(found.values())))
    print(inert(f"its messages are kept {_kept(rule.hours, rule.groups)}"))
    for group in rule.groups if UNTIL_READ in wanted else ():
        with suppress(RemoteRefused):  # this user may not ask
            if await mq.admin.group(group) is None:
                print(f"group {group} does not exist yet: no file with a message of {topic} expires until it has read it", file=sys.stderr)


def _kept(hours: float | None, groups: tuple[str, ...] | list[str]) -> str:
    time = "for the broker's time (fileReservedTime)" if hours is None else f"for {_time(hours)}"
    return f"{time}, and until read by {', '.join(groups)}" if groups else time


def retention_for_people(row: Mapping[str, Any]) -> dict[str, str]:
    """The lines of a row of `topic_rows`. A topic without a rule of its own has none."""
    lines = {"kept": _kept(row["keep_hours"], row["until_read"])} if row["keep_hours"] or row["until_read"] else {}
    holders = [f"{amount(one['bytes'])} at {one['broker']} for {one['group'] or 'its time'}" for one in row["held"]]
    return lines | ({"holds expired files": ", ".join(holders)} if holders else {})
