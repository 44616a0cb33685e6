"""Copies and compares what a new broker group needs beside topics and consumer groups: settings, users and their rights.

The settings are the keys of `trmq config set`. The *models* are the broker groups from which the new group copies.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from trmq.client.admin.access import Access, by_broker_group
from trmq.client.core.parallel import ask_together
from trmq.client.internals import configured_users
from trmq.config.updates import GROUP_KEYS, PATH, read_updates
from trmq.errors import ConfigError
from trmq.wire.codes import RequestCode

from .broker_group import ANNOUNCE, PERMISSION, BrokerGroup
from .session import listed

SEEN_BY_CLIENTS = (
    *("maxMessageSize", "messageDelayLevel", "enablePropertyFilter", "timerMaxDelaySec", "traceTopicEnable"),
    *("autoCreateTopicEnable", "autoCreateSubscriptionGroup", "authenticationEnabled", "fileReservedTime"),
)
"""With another value of these keys, applications see the new group behave differently."""
COPIED = GROUP_KEYS - {PERMISSION, ANNOUNCE, "initApplicationGroups"}
"""The keys that may be copied. Those that are left out say whether one group is in use, or has been set up."""
AUTHENTICATION = "authenticationEnabled"
AUTHORIZATION = "authorizationEnabled"
TAKES_SEALED_USERS = "awaitUsersOf"
"""A key of the releases that know TRMQ_COPY_USER."""


class SealedUsers(msgspec.Struct, rename="camel"):
    """The answer to TRMQ_GET_USERS, and the body of TRMQ_COPY_USER. Each user is sealed: only brokers can open it."""

    users: dict[str, msgspec.Raw] = {}
    send_rates: dict[str, int] = {}


async def copy_settings(new: BrokerGroup, models: Sequence[BrokerGroup]) -> dict[str, str]:
    """Copy the keys that a command has set in the `models`, if these agree and no command has set it in `new`. Returns the changes."""
    keys = {key for model in models for key in await _set_by_command(model)} - await _set_by_command(new)
    agreed = {key: models[0].config[key] for key in sorted(keys) if len({model.config.get(key) for model in models}) == 1}
    if changes := {key: value for key, value in agreed.items() if new.config.get(key, value) != value}:
        with new.naming(f"the settings {listed(changes)}"):
            await new.configure(changes)
    return changes


async def _set_by_command(broker: BrokerGroup) -> set[str]:
    """Return the keys of `COPIED` whose present value a command has set.

    The result is empty for Apache's broker, which writes such a change into its configuration file.
    """
    if not broker.separates_routes:
        return set()
    updates = read_updates((await broker.ask(RequestCode.TRMQ_GET_TABLE, {"path": PATH})).body)
    return {key for key, update in updates.items() if key in COPIED and broker.config.get(key) == update.value}


def differences(new: BrokerGroup, models: Sequence[BrokerGroup]) -> Iterator[str]:
    """A warning for each key that matters and differs."""
    for key in sorted(COPIED.union(SEEN_BY_CLIENTS).intersection(new.config)):
        if other := next((model for model in models if model.config.get(key, new.config[key]) != new.config[key]), None):
            yield f"warning: {key} is {new.config[key]} in {new.name}, but {other.config[key]} in {other.name}"


async def check_access(new: BrokerGroup, models: Sequence[BrokerGroup], *, was_in_use: bool = False) -> dict[str, bytes]:
    """Compare the new group's access control with that of the models. Returns the users that it must get from `copy_users` first.

    Raises `ConfigError` if the new group would refuse the applications, or allow them more than the models do. A group that `was_in_use`
    gets no users, and may lack those that the models' configuration files create.
    """
    for key in AUTHENTICATION, AUTHORIZATION:
        stricter = [model.name for model in models if "true" in (model.config.get(key), model.config.get("aclEnable"))]
        if stricter and "true" not in (new.config.get(key), new.config.get("aclEnable")):
            switch = key if key in new.config else "aclEnable"  # Apache's releases before ACL 2.0
            raise ConfigError(
                f"nothing was changed: {new.name} would allow what {stricter[0]} forbids, because its setting {switch} is off; start it "
                f"with {switch}=true"
            )
    guarded = [model for model in models if model.config.get(AUTHENTICATION) == "true"]
    if new.config.get(AUTHENTICATION) != "true" or not guarded:
        return {}
    has_rates = all(one.separates_routes for one in (new, *guarded))
    has_policies = all(one.config.get(AUTHORIZATION) == "true" for one in (new, *guarded))
    present, *wanted = [await _accounts(one, has_rates=has_rates, has_policies=has_policies) for one in (new, *guarded)]
    # A group that was stopped for a while has missed `trmq user delete`. Apache's broker does not tell which users its file makes.
    if new.separates_routes and (extra := set(present).difference(await configured_users(await _access(new)), *wanted)):
        raise ConfigError(
            f"nothing was changed: only {new.name} has the users {listed(extra)}; delete them, or create them in all broker groups"
        )
    # Where the others disagree, a change may be unfinished, and a copy could spread a right that was revoked.
    agreed = [name for name, facts in wanted[0].items() if name not in present and all(one.get(name) == facts for one in wanted)]
    copies = await _sealed(guarded, agreed) if agreed and TAKES_SEALED_USERS in new.config and not was_in_use else {}
    present |= {name: wanted[0][name] for name in copies}
    for model, accounts in zip(guarded, wanted, strict=True):
        if was_in_use and model.separates_routes:
            for name in set(await configured_users(await _access(model))) - present.keys():
                accounts.pop(name, None)
        if missing := accounts.keys() - present.keys():
            problem = f"lacks the users {listed(missing)}"
        elif unlike := [name for name in accounts if all(present[name] != theirs.get(name) for theirs in wanted)]:
            problem = f"has different permissions or limits for the users {listed(unlike)}"
        else:
            continue
        raise ConfigError(
            f"nothing was changed: {new.name} {problem}; run `trmq user export -b {model.name} > users.json` "
            f"and `trmq user apply users.json -b {new.name} --passwords FILE`"
        )
    return copies


async def _sealed(models: Sequence[BrokerGroup], names: Sequence[str]) -> dict[str, bytes]:
    """Fetch these users from the first model that runs trmq. Returns the body of TRMQ_COPY_USER for each.

    Apache's brokers have no sealed users.
    """
    if (model := next((one for one in models if one.separates_routes), None)) is None:
        return {}
    table = msgspec.json.decode((await model.ask(RequestCode.TRMQ_GET_USERS)).body, type=SealedUsers)
    stored = [name for name in names if name in table.users]
    return {name: msgspec.json.encode(SealedUsers({name: table.users[name]}, {name: table.send_rates.get(name, 0)})) for name in stored}


async def copy_users(new: BrokerGroup, copies: Mapping[str, bytes]) -> None:
    async def copy(name: str) -> None:
        with new.naming(f"the user {name}"):
            await new.ask(RequestCode.TRMQ_COPY_USER, {"username": name}, copies[name])

    await ask_together(copies, copy)


async def _access(broker: BrokerGroup) -> Access:
    return (await by_broker_group(broker.admin.access, None, broker.name))[broker.name]


async def _accounts(broker: BrokerGroup, *, has_rates: bool, has_policies: bool) -> dict[str, set[object]]:
    """Return, for each user, the facts that decide what it may do, in a form that can be compared between broker groups.

    `has_rates` includes the send rate, and `has_policies` the permissions.
    """
    access = await _access(broker)
    users = {user.name: user for user in await access.users()}
    found: dict[str, set[object]] = {name: {(user.is_super, user.enabled, has_rates and user.send_rate)} for name, user in users.items()}
    for one in await access.permissions() if has_policies else ():
        if one.user in users and not users[one.user].is_super:
            found[one.user].add((one.resource, frozenset(one.actions), one.allows, frozenset(one.source_ips), one.is_default))
    return found
