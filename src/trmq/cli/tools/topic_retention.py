"""The flags --keep and --until-read of `trmq topic create`, and the retention in `trmq topic show`."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from trmq.client import Client
from trmq.client.topic_retention import NO_OWN_TIME, absent_groups, applied_rule, loss_by, rule_attributes
from trmq.cluster_ops.survey.changes import masters_of
from trmq.cluster_ops.survey.retention_time import SECONDS, age_text, reserved_hours, time_text
from trmq.common.plain_text import amount, escape_controls
from trmq.errors import ConfigError
from trmq.wire.retention import UNTIL_READ, Holder


def retention_attributes(keep: str | None, until_read: str | None) -> dict[str, str]:
    """Convert `--keep` and `--until-read` into topic attributes. A flag that is None gives none. Raises `ConfigError`."""
    keep_s = None
    if keep == "default":
        keep_s = NO_OWN_TIME
    elif keep is not None:
        if (found := re.fullmatch("([1-9][0-9]{0,6})([dhms])", keep)) is None:
            raise ConfigError(f"--keep {keep}: give a whole number with its unit, such as 30m, 12h or 7d, or the word default")
        keep_s = int(found[1]) * SECONDS[found[2]]
    try:
        return rule_attributes(keep_s, until_read)
    except ConfigError as error:
        raise ConfigError(f"--until-read: {error}") from None


async def masters_with(mq: Client, topic: str, cluster: str | None) -> list[str]:
    """The addresses of the masters that have the topic."""
    in_cluster = {info.broker_name for info in await mq.admin.masters(cluster)}
    return [address for name, address in (await masters_of(mq, topic)).items() if name in in_cluster]


async def refuse_to_hide(mq: Client, topic: str, wanted: Mapping[str, str], addresses: Sequence[str]) -> None:
    """Raises `ConfigError` if the new rule is stricter at one of these masters, and the topic has messages that are too old for it."""
    if loss := await loss_by(mq.admin, topic, wanted, addresses, partial(reserved_hours, mq)):
        once = ", once they are read" if loss.rule.groups else ""
        effect = (
            f"lets the broker delete them{once}" if loss.rule.hours is None else f"hides them permanently{once}, and frees no disk space"
        )
        raise ConfigError(
            f"topic {topic} has {loss.messages:,} messages that are {age_text(loss.age)}; this change {effect}: add --yes to do it"
        )


async def tell_retention(mq: Client, topic: str, wanted: Mapping[str, str], addresses: Sequence[str]) -> None:
    """Print the rule that the brokers have now. Raises `ConfigError` if one has ignored it."""
    rule = await applied_rule(mq.admin, topic, wanted, addresses)
    print(escape_controls(f"its messages are kept {_kept(rule.hours, rule.groups)}"))
    for group in await absent_groups(mq.admin, rule.groups if UNTIL_READ in wanted else ()):
        print(
            f"group {group} does not exist yet: no file with a message of {topic} expires until that group has read the message",
            file=sys.stderr,
        )


def _kept(hours: float | None, groups: tuple[str, ...] | list[str]) -> str:
    """A retention rule in words, to follow "kept". `hours` is None for the broker's own time."""
    time = "for the broker's retention time (fileReservedTime)" if hours is None else f"for {time_text(hours)}"
    if hours is None:
        return f"{time}, and until read by {', '.join([*groups, 'each group that subscribes'])}"
    return f"{time}, and until read by {', '.join(groups)}" if groups else time


def retention_for_people(row: Mapping[str, Any]) -> dict[str, str]:
    """The lines about retention in `trmq topic show`, from a row of `topic_rows`. A topic without a rule of its own has none."""
    lines = {"kept": _kept(row["keep_hours"], row["until_read"])} if row["keep_hours"] or row["until_read"] else {}
    holds = [(one, Holder(row["topic"], one["group"])) for one in row["held"]]
    texts = [f"{amount(one['bytes'])} of the log at {one['broker']}, because {holder}: {holder.remedy()}" for one, holder in holds]
    return lines | ({"holds": "; ".join(texts)} if texts else {})
