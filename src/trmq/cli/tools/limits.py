"""Rate limits and pauses: `trmq group limit`, `pause` and `resume`, `trmq topic limit`, and `trmq user limit`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated

from cyclopts import Parameter

from trmq.cli.base.options import NameServer
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.cluster_ops.survey.changes import topic_settings
from trmq.cluster_ops.survey.retention_time import SECONDS
from trmq.common.plain_text import count_of, escape_controls
from trmq.errors import ConfigError, TrmqError
from trmq.wire.limits import RATES


def _rate(text: str) -> int | None:
    """Parse a rate in messages a second. The word `none` gives None: no limit. Raises `ConfigError`."""
    if text == "none":
        return None
    if not re.fullmatch("[0-9]{1,10}", text) or int(text) not in RATES:
        raise ConfigError(f"{text!r} is not a rate: give a whole number of messages a second, from 1 to {RATES[-1]:,}, or the word none")
    return int(text)


def _seconds(text: str) -> float:
    """Parse the duration of `--for`, such as 10m. Raises `ConfigError`."""
    found = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)([smhd])", text)
    if found is None or not float(found[1]):
        raise ConfigError(f"--for {text!r} is not a duration: give a number above 0 with the unit s, m, h or d, such as 10m")
    return float(found[1]) * SECONDS[found[2]]


def _say_rate(who: str, verb: str, rate: int | None, brokers: Sequence[str]) -> None:
    """Print the new limit. It holds at each of the broker groups `brokers`, so the sum is printed too if there are several."""
    if rate is None:
        print(f"{escape_controls(who)} has no rate limit")
        return
    total = f" at each of {len(brokers)} broker groups, so up to {rate * len(brokers):,} in all" if len(brokers) > 1 else ""
    print(f"{escape_controls(who)} {verb} at most {count_of(rate, 'message')} a second{total}")


async def send_limit_for_people(mq: Client, topic: str) -> dict[str, str]:
    """A line of `trmq topic show`, if the topic has a limit and the user may see its settings."""
    with suppress(TrmqError):
        if rate := (await topic_settings(mq, topic) or {}).get("send_rate"):
            return {"send limit": f"{rate:,}/s at each broker group"}
    return {}


def limit_group(group: str, rate: str, *, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Limit the rate at which a consumer group receives messages. Its consumers wait, and see no error.

    Example: trmq group limit billing 100

    Parameters
    ----------
    rate
        Messages per second for all consumers together, at each broker group. The word none removes the limit.
    """
    per_s = _rate(rate)

    async def work(mq: Client) -> None:
        _say_rate(f"group {group}", "gets", per_s, await mq.admin.limit_group(group, per_s, cluster=cluster))

    return with_client(work, namesrv)


def pause_group(
    group: str, *, duration: Annotated[str | None, Parameter(name="--for")] = None, cluster: str | None = None, namesrv: NameServer = None
) -> int:
    """Pause the delivery to a consumer group. Its consumers wait, and see no error. They still finish what they have fetched.

    Example: trmq group pause billing --for 10m

    Parameters
    ----------
    duration
        The pause ends by itself after this time: 30s, 10m, 2h or 1d. [default: until `trmq group resume`]
    """
    seconds = None if duration is None else _seconds(duration)

    async def work(mq: Client) -> None:
        await mq.admin.pause_group(group, seconds=seconds, cluster=cluster)
        print(escape_controls(f"group {group} is paused " + (f"for {duration}" if duration else f"until `trmq group resume {group}`")))

    return with_client(work, namesrv)


def resume_group(group: str, *, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """End the pause of a group. Its rate limit stays."""

    async def work(mq: Client) -> None:
        await mq.admin.resume_group(group, cluster=cluster)
        print(f"group {escape_controls(group)} is not paused")

    return with_client(work, namesrv)


def limit_topic(topic: str, rate: str, *, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Limit the messages that producers send to a topic. A send above the rate is refused with code 215 (gRPC: 42900).

    Example: trmq topic limit orders 5000

    Parameters
    ----------
    rate
        Messages per second of all producers together, at each broker group. The word none removes the limit.
    """
    per_s = _rate(rate)

    async def work(mq: Client) -> None:
        _say_rate(f"topic {topic}", "takes", per_s, await mq.admin.limit_topic(topic, per_s, cluster=cluster))

    return with_client(work, namesrv)


def limit_user(user: str, rate: str, *, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Limit the messages that a user sends, to all topics together. A send above the rate is refused with code 215 (gRPC: 42900).

    Example: trmq user limit shop 1000

    Parameters
    ----------
    rate
        Messages per second of all the user's producers together, at each broker group. The word none removes the limit.
    """
    per_s = _rate(rate)

    async def work(mq: Client) -> None:
        _say_rate(f"user {user}", "sends", per_s, await mq.admin.access.limit_user(user, per_s, cluster=cluster))

    return with_client(work, namesrv)
