"""Sets the attributes that limit or pause a group, and that limit a topic. Only trmq's brokers know them.

Apache 5 refuses such an attribute, and Apache 4 drops it without a word. So each change is read back.

A pause is most often needed in a hurry. So all masters are asked at once. If one fails, the others still get the change.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeAlias

from msgspec.structs import replace

from trmq.client.core.broker_groups import GroupAddresses, retire_hint, without_master
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each
from trmq.client.core.routes import MASTER
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused, TrmqError
from trmq.message import RETRY_PREFIX
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.limits import RATES, SEND_RATE, UNTIL_RESUMED
from trmq.wire.names import is_system_group

from .tables import BrokerTables, Entry

RATE_MAX = RATES[-1]
NO_LIMITS_THERE = "those brokers support no rate limits and no pauses; replace them with this release of trmq"
Groups: TypeAlias = Mapping[str, GroupAddresses]
"""A broker group whose brokers are all down has no addresses."""


def checked_rate(rate: int | None) -> int | None:
    if rate is not None and (type(rate) is not int or rate not in RATES):
        raise ConfigError(f"rate={rate!r}: give a whole number of messages a second, from 1 to {RATE_MAX:,}, or None for no limit")
    return rate


def pause_end_ms(now_ms: int, seconds: float | None) -> int:
    """The time at which a pause of `seconds` ends, or `UNTIL_RESUMED` for None. Raises `ConfigError`."""
    if seconds is not None and not 0 < seconds < math.inf:
        raise ConfigError(f"seconds={seconds!r}: give more than 0, or None for a pause that lasts until resume_group")
    return UNTIL_RESUMED if seconds is None else min(UNTIL_RESUMED, now_ms + math.ceil(seconds * 1000))


async def set_of_group(instance: Instance, groups: Groups, group: str, name: str, value: int | None) -> list[str]:
    """Set the attribute `name` of a consumer group at each master, or remove it with None. Returns the broker groups that are done.

    A broker that lacks the consumer group gets a copy of it, because it would otherwise create the group without the limit.
    """
    if is_system_group(group):
        raise ConfigError(f"{group} is a system group, which brokers and tools need: limit the group of an application")
    found: list[SubscriptionGroupConfig] = []

    async def change(tables: BrokerTables) -> bool:
        """Change the group at one broker. False if the broker lacks the group."""
        if (before := await tables.group(group)) is not None:
            found.append(before)
            await write(tables, before, before)
        return before is not None

    async def copy(tables: BrokerTables) -> bool:
        await write(tables, replace(found[0], attributes={}), None)
        return True

    async def write(tables: BrokerTables, config: SubscriptionGroupConfig, before: SubscriptionGroupConfig | None) -> None:
        if value is not None:
            await tables.write_group(_with(config, name, value), before)
            _check_stored(await tables.group(group), name)
        elif name in config.attributes:
            await tables.write_group(config, before, without=[name])

    has_group, failures = await _at_masters(instance, groups, change, removes=value is None)
    if not found and not failures:
        raise ConfigError(f"group {group} does not exist: check its name, or create it first")
    if found:
        lacking = {broker: groups[broker] for broker, has in has_group.items() if not has}
        failures |= (await _at_masters(instance, lacking, copy, removes=value is None))[1]
    return _outcome(f"group {group}", sorted(has_group.keys() - failures.keys()) if found else [], failures)


async def limit_topic(instance: Instance, groups: Groups, topic: str, rate: int | None) -> list[str]:
    """Set a topic's limit of sends a second at each master, or remove it with None. Returns the broker groups that are done."""
    if topic.startswith(RETRY_PREFIX):
        raise ConfigError(f"{topic} is a retry topic, and retries cannot be rate-limited: limit the group's consumption instead")

    async def change(tables: BrokerTables) -> bool:
        before = await tables.topic(topic)
        if rate is not None:
            await tables.write_topic(_with(before, SEND_RATE, rate), before)
            _check_stored(await tables.topic(topic), SEND_RATE)
        elif SEND_RATE in before.attributes:
            await tables.write_topic(before, before, without=[SEND_RATE])
        return True

    done, failures = await _at_masters(instance, groups, change, removes=rate is None)
    return _outcome(f"topic {topic}", list(done), failures)


def _with(entry: Entry, name: str, value: int) -> Entry:
    return replace(entry, attributes={**entry.attributes, name: str(value)})


def _check_stored(entry: Entry | None, name: str) -> None:
    """Raise `ConfigError` if the entry that was read back lacks the attribute: the broker has dropped it silently."""
    if entry is None or name not in entry.attributes:
        raise ConfigError(NO_LIMITS_THERE)


async def _at_masters(
    instance: Instance, groups: Groups, change: Callable[[BrokerTables], Awaitable[bool]], *, removes: bool
) -> tuple[dict[str, bool], dict[str, TrmqError]]:
    """Run `change` at all masters in parallel. Returns the results and the failures, by broker group.

    `removes`: the change removes a limit. A broker that knows no limits has none to remove, so its refusal is no failure.
    """

    async def at_master(name: str) -> bool:
        if MASTER not in groups[name]:
            remedy = "" if groups[name] else retire_hint([name])
            raise ConnectionLost(f"{without_master([name])}; do it again when the master is back{remedy}", definite=True)
        try:
            return await change(BrokerTables(instance, groups[name][MASTER]))
        except RemoteRefused as error:
            if not _is_unknown_there(error):
                raise
            if not removes:
                raise ConfigError(NO_LIMITS_THERE) from None
            return True

    return await ask_each(sorted(groups), at_master)


def _outcome(what: str, done: list[str], failures: Mapping[str, TrmqError]) -> list[str]:
    """Returns `done`, or raises the first failure with the names of all broker groups."""
    if not failures:
        return done
    error = next(iter(failures.values()))
    elsewhere = f" (it is changed only at {', '.join(done)})" if done else ""
    causes = dict.fromkeys(str(one.remark if isinstance(one, RemoteRefused) else one) for one in failures.values())
    text = f"{what} is not changed at {', '.join(sorted(failures))}{elsewhere}: {'; '.join(causes)}"
    if isinstance(error, RemoteRefused):
        raise RemoteRefused(error.code, text) from error
    error.args = (text,)
    raise error


def _is_unknown_there(error: RemoteRefused) -> bool:
    """Whether the broker does not know the request or the attribute.

    Apache says "unsupported key", and an earlier trmq "unsupported attribute".
    """
    return error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED or "unsupported " in (error.remark or "")
