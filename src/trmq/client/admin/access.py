"""`client.admin.access`: users and their policies, on trmq's brokers and on Apache's.

Source: ref:features#5.2; `DefaultMQAdminExtImpl`.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import attrs

from trmq.client.core.broker_groups import BrokerGroups, GroupAddresses
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_each
from trmq.client.core.routes import MASTER
from trmq.client.core.unsupported import Unsupported
from trmq.errors import ConfigError, RemoteRefused
from trmq.wire.bodies import Body, decode_body, encode_body
from trmq.wire.bodies.access import (
    ACTIONS,
    KINDS,
    MARK_CONFIGURED,
    REPLICATED,
    SUBJECT_PREFIX,
    AclInfo,
    PolicyEntryInfo,
    PolicyInfo,
    UserInfo,
)
from trmq.wire.codes import RequestCode

from .limits import NO_LIMITS_THERE, checked_rate
from .results import BrokerInfo

logger = logging.getLogger("trmq.client")

T = TypeVar("T")
CHANGE_S = 25.0
"""The timeout of a change. It is long, because a broker answers only when its disk and its slaves have the change."""


@attrs.frozen(order=True)
class User:
    """A user of the brokers. A Super user may do everything.

    `send_rate` is its limit in messages a second, or 0. `has_two_passwords` is true while an old and a new password overlap.
    """

    name: str
    is_super: bool
    enabled: bool
    send_rate: int = 0
    has_two_passwords: bool = False


@attrs.frozen(order=True)
class Permission:
    """One entry of a user's policy. An entry that `is_default` counts only where no other one fits."""

    user: str
    resource: str
    actions: tuple[str, ...]
    allows: bool
    source_ips: tuple[str, ...] = ()
    is_default: bool = False


@attrs.frozen
class GroupUsers:
    """The users of one broker group. `configured` names those from its configuration, which no request can change."""

    users: list[User]
    configured: set[str]
    permissions: list[Permission]


@attrs.define
class ChangeNotes:
    """What changes have done besides their results. `is_in_force` is true once a broker has accepted one."""

    is_in_force: bool = False
    warnings: list[str] = attrs.Factory(list)


class Access:
    """Manages the users of the brokers, and their permissions. This is `client.admin.access`.

    Each broker has its own users. A change goes to all brokers, or to those of `cluster`, and raises `RemoteRefused` if one refuses it.
    It raises `ConfigError` and changes nothing if a broker group has no master. Only `revoke`, `deny`, `delete_user`, `drop_old_password`
    and disabling a user take effect at the other groups first: repeat them when the group is back.

    >>> async def main(namesrv):
    ...     async with trmq.connect(namesrv, credentials=trmq.Credentials("root", "secret-1")) as mq:
    ...         access = mq.admin.access
    ...         await access.create_user("shop", "secret-2")
    ...         await access.allow("shop", "Topic:orders-*", "Pub")
    ...         await access.deny("shop", "Topic:orders-old", "All")
    ...         await access.revoke("shop", "Topic:orders-old")
    ...         await access.add_password("shop", "secret-3")
    ...         await access.drop_old_password("shop")
    ...         await access.update_user("shop", enabled=False)
    ...         await access.limit_user("shop", 1000)
    ...         print([(user.name, user.enabled, user.send_rate) for user in await access.users()])
    ...         print([(one.resource, one.actions) for one in await access.permissions("shop")])
    ...         await access.delete_user("shop")
    >>> root = '{"accessKey":"root","secretKey":"secret-1"}'
    >>> with trmq.testing.broker(authenticationEnabled=True, innerClientAuthenticationCredentials=root) as broker:
    ...     trio.run(main, broker.namesrv)
    [('root', True, 0), ('shop', False, 1000)]
    [('Topic:orders-*', ('Pub',))]
    """

    def __init__(self, instance: Instance, brokers: Callable[[], Awaitable[Sequence[BrokerInfo]]], *, one_group: bool = False) -> None:
        self._instance = instance
        self._all_brokers = brokers
        self._one_group = one_group
        """`brokers` gives the members of a single broker group, and only those are asked. See `by_broker_group`."""
        self._groups = BrokerGroups(instance)
        self._notes: ChangeNotes | None = None
        """Set by a tool whose user does not see the log."""

    async def create_user(self, name: str, password: str, *, is_super: bool = False, cluster: str | None = None) -> None:
        """Create a user. It may do nothing until `allow` says so, unless it is a Super user."""
        await self._change(cluster, RequestCode.AUTH_CREATE_USER, {"username": name}, UserInfo(password, None, _type(is_super), name))

    async def update_user(
        self,
        name: str,
        *,
        password: str | None = None,
        is_super: bool | None = None,
        enabled: bool | None = None,
        cluster: str | None = None,
    ) -> None:
        """Change what is given, and keep the rest. A `password` ends all earlier ones at once."""
        if password is not None and not password.strip():
            raise ConfigError("password is blank, and a broker would keep the old one: give another")
        info = UserInfo(password, None if enabled is None else "enable" if enabled else "disable", _type(is_super), name)
        await self._change(cluster, RequestCode.AUTH_UPDATE_USER, {"username": name}, info, withdraws=enabled is False)

    async def add_password(self, name: str, password: str, *, cluster: str | None = None) -> None:
        """Give the user a new password. The old one is accepted too, until `drop_old_password`.

        Raises `ConfigError` if a broker has ignored the new one, as Apache's does."""
        if not password.strip():
            raise ConfigError("password is blank: give another")
        info = UserInfo(username=name, trmq_added_password=password)
        groups = await self._change(cluster, RequestCode.AUTH_UPDATE_USER, {"username": name}, info)
        if unable := [group for group in groups if not (await self._user_at(groups[group], name)).trmq_old_password]:
            raise ConfigError(
                f"user {name} has only its old password at {', '.join(unable)}: Apache's brokers and earlier releases of trmq keep only "
                "one password, so upgrade them, or change the password without keeping the old one"
            )

    async def drop_old_password(self, name: str, *, cluster: str | None = None) -> None:
        """End the overlap that `add_password` has begun."""
        info = UserInfo(username=name, trmq_old_password=False)
        await self._change(cluster, RequestCode.AUTH_UPDATE_USER, {"username": name}, info, withdraws=True)

    async def limit_user(self, name: str, rate: int | None, *, cluster: str | None = None) -> list[str]:
        """Let the user send `rate` messages a second at each broker group, and return their names. None removes the limit.

        Raises `ConfigError` if a broker has ignored the limit, as Apache's does."""
        info = UserInfo(username=name, trmq_send_rate=checked_rate(rate) or 0)
        groups = await self._change(cluster, RequestCode.AUTH_UPDATE_USER, {"username": name}, info)
        if unable := [group for group in groups if rate and (await self._user_at(groups[group], name)).trmq_send_rate is None]:
            raise ConfigError(f"user {name} has no send rate limit at the broker groups {', '.join(unable)}: {NO_LIMITS_THERE}")
        return list(groups)

    async def delete_user(self, name: str, *, cluster: str | None = None) -> None:
        """Delete a user with its policies."""
        await self._change(cluster, RequestCode.AUTH_DELETE_USER, {"username": name}, withdraws=True)

    async def users(self, *, cluster: str | None = None) -> list[User]:
        """The users of all masters. A user appears twice if two broker groups disagree about it."""
        found = await self._read(cluster, RequestCode.AUTH_LIST_USER, {}, list[UserInfo])
        return sorted(set(map(_user, found)))

    async def allow(
        self, user: str, resource: str, *actions: str, source_ips: Sequence[str] = (), default: bool = False, cluster: str | None = None
    ) -> None:
        """Allow `actions` on `resource`, such as `Topic:orders`, `Group:shop-*` or `Cluster:*`. This replaces the user's entry for that
        resource. `source_ips` limits the entry to addresses or networks."""
        await self._put(cluster, user, _entry(resource, actions, "Allow", source_ips), default)

    async def deny(
        self, user: str, resource: str, *actions: str, source_ips: Sequence[str] = (), default: bool = False, cluster: str | None = None
    ) -> None:
        """Deny `actions` on `resource`, as an exception to an entry with a shorter prefix. The arguments are those of `allow`."""
        await self._put(cluster, user, _entry(resource, actions, "Deny", source_ips), default)

    async def revoke(self, user: str, resource: str | None = None, *, default: bool = False, cluster: str | None = None) -> None:
        """Remove the user's entry for `resource`, or all its entries."""
        if resource is not None:
            _check_resource(resource)
        fields = {"subject": SUBJECT_PREFIX + user, "policyType": _policy_type(default)} | ({"resource": resource} if resource else {})
        await self._change(cluster, RequestCode.AUTH_DELETE_ACL, fields, withdraws=True)

    async def permissions(self, user: str | None = None, *, cluster: str | None = None) -> list[Permission]:
        """The policy entries of one user or of all, at all masters."""
        found = await self._read(cluster, RequestCode.AUTH_LIST_ACL, {"subjectFilter": SUBJECT_PREFIX + (user or "")}, list[AclInfo])
        return _permissions(found, user)

    async def _user_at(self, members: GroupAddresses, name: str) -> UserInfo:
        """Read a user from the master of one broker group. The result is empty if the answer has no user."""
        ask = partial(self._instance.ask, code=RequestCode.AUTH_GET_USER, fields={"username": name})
        answer = await self._groups.at_master(members[MASTER], ask)
        return decode_body(answer.body, UserInfo) if answer.body else UserInfo()

    async def _put(self, cluster: str | None, user: str, entry: PolicyEntryInfo, default: bool) -> None:
        """Add or replace one entry of the user's policy."""
        subject = SUBJECT_PREFIX + user
        body = AclInfo([PolicyInfo([entry], _policy_type(default))], subject)
        await self._change(cluster, RequestCode.AUTH_UPDATE_ACL, {"subject": subject}, body, withdraws=entry.decision == "Deny")

    async def _members(self, cluster: str | None, *, changes: bool) -> dict[str, GroupAddresses]:
        """Return the brokers of each broker group. Raises `ConfigError` if there is no group.

        With `changes`, the groups that are down are included, without addresses.
        """
        groups: dict[str, GroupAddresses] = {}
        if self._one_group:
            for one in await self._all_brokers():
                if cluster in (None, one.cluster):
                    groups[one.broker_name] = {**groups.get(one.broker_name, {}), one.broker_id: one.address}
        else:
            groups = await (self._groups.to_change(cluster) if changes else self._groups.running(cluster))
        if not groups:
            raise ConfigError(f"no broker is registered{f' in cluster {cluster!r}' if cluster else ''}")
        return groups

    async def _by_group(self, user: str | None) -> tuple[dict[str, GroupUsers], list[str]]:
        """The users of each broker group whose master answers, and the names of the other groups. Only `user`'s permissions are read.

        A master that refuses counts as one that does not answer. It raises an error only if no group can be read.
        """
        groups = await self._groups.concerned()

        async def read(name: str) -> GroupUsers:
            master = groups[name][MASTER]
            infos = await self._list_at(master, RequestCode.AUTH_LIST_USER, {MARK_CONFIGURED: "true"}, list[UserInfo])
            acls = []
            if user is not None:
                acls = await self._list_at(master, RequestCode.AUTH_LIST_ACL, {"subjectFilter": SUBJECT_PREFIX + user}, list[AclInfo])
            configured = {one.username or "" for one in infos if one.trmq_configured}
            return GroupUsers(list(map(_user, infos)), configured, _permissions(acls, user))

        found, failures = await ask_each([name for name in groups if MASTER in groups[name]], read)
        if not found:
            for error in failures.values():
                raise error
            _require_masters(groups)
            raise ConfigError("no broker is registered")
        return found, [name for name in groups if name not in found]

    async def _configured_users(self) -> set[str]:
        """The users from the masters' configurations, which no request can change. Apache's brokers name none."""
        found = await self._read(None, RequestCode.AUTH_LIST_USER, {MARK_CONFIGURED: "true"}, list[UserInfo])
        return {one.username or "" for one in found if one.trmq_configured}

    def _warn(self, text: str) -> None:
        logger.warning("%s", text)
        if self._notes is not None:
            self._notes.warnings.append(text)

    async def _change(
        self, cluster: str | None, code: int, fields: Mapping[str, str], body: Body | None = None, *, withdraws: bool = False
    ) -> dict[str, GroupAddresses]:
        """Send a change to every broker group, and return the groups. Raises `ConfigError` if one has no master.

        Usually, nothing is sent while a master is missing, and the first failure ends the call. A change that `withdraws` a right is
        urgent. It goes to all running masters in parallel, and an error is raised only afterwards.
        """
        groups = await self._members(cluster, changes=True)

        async def change(name: str) -> None:
            await self._change_group(name, groups[name], code, fields, encode_body(body) if body else b"")

        if withdraws:
            done, failures = await ask_each([name for name in groups if MASTER in groups[name]], change)
            for error in failures.values():
                if done:
                    self._warn(f"the change is in force only at {', '.join(done)}: repeat it for the other broker groups")
                raise error
            _require_masters(groups, f"the change is in force only at {', '.join(done)}, so repeat it later; " if done else "")
        else:
            _require_masters(groups)
            for name in groups:
                await change(name)
        return groups

    async def _change_group(self, name: str, members: GroupAddresses, code: int, fields: Mapping[str, str], body: bytes) -> None:
        """Send a change to the master of one broker group, and then to its slaves if they need it.

        A trmq master says with `REPLICATED` that its slaves copy the users. Apache's slaves need the request themselves.
        """
        ask = partial(self._instance.ask, code=code, fields=fields, body=body, timeout=CHANGE_S)
        for member, address in sorted(members.items()):
            try:
                answer = await (self._groups.at_master(address, ask) if member == MASTER else ask(address))
            except Unsupported:  # it names the broker, and the remedy
                raise
            except RemoteRefused as error:
                raise RemoteRefused(error.code, f"{name} at {address}: {error.remark}") from None
            except NO_ANSWER as error:
                raise type(error)(f"broker group {name} does not answer: {error}", definite=error.definite) from error
            if self._notes is not None:
                self._notes.is_in_force = True
            if REPLICATED in answer.ext:
                if answer.remark:
                    self._warn(f"{name}: {answer.remark}")
                return

    async def _read(self, cluster: str | None, code: int, fields: Mapping[str, str], kind: type[list[T]]) -> list[T]:
        """Ask every running master for a list, and join the lists. Raises `ConfigError` if a running broker group has no master."""
        groups = await self._members(cluster, changes=False)
        _require_masters(groups)
        return [one for members in groups.values() for one in await self._list_at(members[MASTER], code, fields, kind)]

    async def _list_at(self, address: str, code: int, fields: Mapping[str, str], kind: type[list[T]]) -> list[T]:
        body = (await self._instance.ask(address, code, fields)).body
        return decode_body(body, kind) if body else []


async def by_broker_group(access: Access, cluster: str | None, only: str | None) -> dict[str, Access]:
    """An `Access` for each broker group, or for the group `only`. Raises `ConfigError` if there is none, or one is down."""

    async def members(group: str) -> list[BrokerInfo]:
        return [one for one in await access._all_brokers() if cluster in (None, one.cluster) and one.broker_name == group]

    groups = {name: found for name, found in (await access._groups.concerned(cluster)).items() if only in (None, name)}
    _require_masters(groups)
    if not groups:
        place = f"{f' in group {only!r}' if only else ''}{f' in cluster {cluster!r}' if cluster else ''}"
        raise ConfigError(f"no broker is registered{place}: `trmq cluster list` shows the brokers")
    return {group: Access(access._instance, partial(members, group), one_group=True) for group in groups}


def _require_masters(groups: Mapping[str, GroupAddresses], outcome: str = "") -> None:
    """Raise `ConfigError` if one of the groups has no master. The error's text begins with `outcome`."""
    problems = []
    for name, members in groups.items():
        if not members:
            remedy = f"start it, or run `trmq ha retire {name}` if it is gone for good; `trmq user export` and `apply` take -b GROUP"
            problems.append(f"broker group {name} is down, and each broker group stores its own users: {remedy}")
        elif MASTER not in members:
            problems.append(f"{name} has no master now, and each broker group stores its own users: try again later")
    if problems:
        raise ConfigError(outcome + "; ".join(problems))


def _user(info: UserInfo) -> User:
    is_super = info.user_type == "Super"
    enabled = info.user_status != "disable"
    return User(info.username or "", is_super, enabled, info.trmq_send_rate or 0, bool(info.trmq_old_password))


def _permissions(acls: Sequence[AclInfo], user: str | None) -> list[Permission]:
    """The entries of one user or of all, each once and sorted."""
    entries = {
        Permission(
            user=name,
            resource=one.resource or "",
            actions=tuple(one.actions),
            allows=one.decision == "Allow",
            source_ips=tuple(one.source_ips),
            is_default=kind == "Default",
        )
        for name, policies in (((acl.subject or "").removeprefix(SUBJECT_PREFIX), acl.policies) for acl in acls)
        for kind, one in ((policy.policy_type, one) for policy in policies for one in policy.entries)
        if user in (None, name)
    }
    return sorted(entries)


def _type(is_super: bool | None) -> str | None:
    return None if is_super is None else "Super" if is_super else "Normal"


def _policy_type(default: bool) -> str:
    return "Default" if default else "Custom"


def _check_resource(resource: str) -> None:
    """Raise `ConfigError` for a malformed resource. Apache's broker would take it to mean all resources of the user."""
    kind, _, name = resource.partition(":")
    if resource != "*" and not (name and kind in KINDS):
        raise ConfigError(f"resource={resource!r}: write it as Topic:NAME, Group:PREFIX*, Cluster:* or *")


def _entry(resource: str, actions: Sequence[str], decision: str, source_ips: Sequence[str]) -> PolicyEntryInfo:
    """Make a policy entry. Raises `ConfigError` if the resource or the actions are invalid."""
    _check_resource(resource)
    if not actions or not {action.capitalize() for action in actions} <= set(ACTIONS):
        raise ConfigError(f"actions={actions!r}: give some of {', '.join(ACTIONS)}")
    return PolicyEntryInfo(list(actions), decision, resource, [source_ips] if isinstance(source_ips, str) else list(source_ips))
