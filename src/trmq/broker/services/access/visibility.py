"""Decides which names a user may see: in the answer to TRMQ_GET_VISIBLE_NAMES (`wire/visible_names.py`), in a topic's list of
consumer groups, and in a refusal.

A user sees the name of each topic and group on which it has any right. A user whom the broker gives its whole list sees all of them.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.message import DLQ_PREFIX
from trmq.remoting import Connection, HandlerSteps
from trmq.remoting.authenticator import matching_password
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.access import ACTIONS
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.fastjson import Steps
from trmq.wire.retention import GROUP_SEPARATOR, UNTIL_READ, Holder, RetentionRule, without_holder
from trmq.wire.signature import NOT_AUTHENTICATED
from trmq.wire.visible_names import ALL_NAMES, RETRY_TOPICS, SignedBy, VisibleNames

from .guard import Guard
from .policy import Need, Policy, on_group, on_topic
from .users import Account, UserTable

LISTING = ("List", "Get")


def tell_name_server(config: BrokerConfig, users: UserTable, command: Command) -> HandlerSteps:
    """Check the signature that a name server has passed on, and answer with that user's view. The name server delays guesses."""
    header = command.header(SignedBy)
    account = users.account(header.username)
    password = matching_password(header.client_signature, b"", command.body, () if account is None else account.secrets)
    if account is None or password is None or not account.user.enabled:
        raise RemoteProtocolError(NOT_AUTHENTICATED, ResponseCode.NO_PERMISSION)
    return tell_visible_names(config, account, header.client_ip, command)


def tell_visible_names(config: BrokerConfig, account: Account | None, ip: str, command: Command) -> HandlerSteps:
    """Answer with the view of a user at the address `ip`. There is no account if the request needs no user."""
    names = ALL_NAMES
    if config.authorization_enabled and account is not None and not account.user.is_super:
        names = yield from _visible_names(account, ip, config.broker_cluster_name)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(names))


class GroupView:
    """The consumer groups that the answer to one request about a topic may name.

    A request that a whitelist has opened names all. So does that of a user who may list all topics, because each retry topic names a group.
    """

    def __init__(self, guard: Guard, conn: Connection, command: Command, cluster: str) -> None:
        account = guard.caller(command) if guard.limits(command) else None
        self._policy = Policy(()) if account is None else account.policy
        self._ip = conn.peer[0]
        lists = Need(("Get",), f"Cluster:{cluster}"), Need(LISTING, "Topic:*")
        self._shows_all = account is None or any(self._policy.allows(need, self._ip) for need in lists)

    def shows(self, group: str) -> bool:
        return self._shows_all or self._policy.allows(Need((), f"Group:{group}", implied_by=ACTIONS), self._ip)

    def among(self, groups: Iterable[str]) -> Steps[list[str]]:
        """The visible ones of these groups."""
        shown = []
        pace = Pace()
        for group in list(groups):
            if self.shows(group):
                shown.append(group)
            if pace.due():
                yield
        return shown

    def settings(self, config: TopicConfig) -> TopicConfig:
        """A topic's settings, with only visible groups in its rule of retention.

        A user who may write the rule gets all of it. Otherwise it would drop the hidden groups unawares, and their messages with them.
        """
        writing = Need((), f"Topic:{config.topic_name}", implied_by=("Create", "Update"))
        if self._shows_all or UNTIL_READ not in config.attributes or self._policy.allows(writing, self._ip):
            return config
        shown = GROUP_SEPARATOR.join(filter(self.shows, RetentionRule.of(config.attributes).groups))
        return msgspec.structs.replace(config, attributes={**config.attributes, UNTIL_READ: shown})


def refusal_for(policy: Policy, ip: str, cluster: str, refusal: str) -> str:
    """A refusal for a user at the address `ip`. It names what keeps the disk full only if that user may see these names."""
    holder = Holder.named_in(refusal)
    if holder is None or policy.allows(Need(("Get",), f"Cluster:{cluster}"), ip):
        return refusal
    if holder.topic.startswith(DLQ_PREFIX):
        needs = [on_group((), holder.topic.removeprefix(DLQ_PREFIX))]
    else:
        needs = [on_topic((), holder.topic)]
    if holder.group:
        needs.append(on_group((), holder.group))
    sees_all = all(policy.allows(need._replace(implied_by=ACTIONS), ip) for need in needs)
    return refusal if sees_all else without_holder(refusal)


def _visible_names(account: Account, ip: str, cluster: str) -> Steps[VisibleNames]:
    """Judge each resource of the user's policy. All names for which it is the most specific resource share that verdict."""
    policy = account.policy
    if policy.allows(Need(("Get",), f"Cluster:{cluster}"), ip):  # the broker's state has all names
        return ALL_NAMES
    rules = {f"{kind}:*": True for kind in ("Topic", "Group") if policy.allows(Need(LISTING, f"{kind}:*"), ip)}
    listed = tuple(resource.removesuffix("*") for resource in rules)
    if "Topic:*" in rules:
        rules[RETRY_TOPICS] = True
    pace = Pace()
    for entry in account.user.entries:
        if not entry.resource.startswith(listed):
            rules[entry.resource] = policy.allows(Need((), entry.resource, implied_by=ACTIONS), ip)
        if pace.due():
            yield
    return VisibleNames(rules)
