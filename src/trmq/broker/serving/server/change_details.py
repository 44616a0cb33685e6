"""Builds the details of a change for the broker's audit log: the fields of its header, and the names and settings in its body."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

from trmq.broker.services.access.guard import Guard
from trmq.broker.serving.handlers.admin.replicated import CALLERS_IP, ON_BEHALF_OF
from trmq.broker.state.round import Handler
from trmq.config.updates import ADDRESS_KEYS, UPDATABLE
from trmq.errors import RemoteProtocolError
from trmq.remoting import Answer, Connection, HandlerSteps
from trmq.remoting.audit import Change, audited, fields_in, settings_in
from trmq.wire.bodies import decode_in_steps
from trmq.wire.bodies.access import AclInfo, UserInfo
from trmq.wire.bodies.client import SetMessageRequestModeRequestBody
from trmq.wire.bodies.group import DeleteGroupList, SubscriptionGroupConfig, SubscriptionGroupList
from trmq.wire.bodies.route import CreateTopicListBody, DeleteTopicList
from trmq.wire.codes import RequestCode as Code
from trmq.wire.command import Command
from trmq.wire.headers import Header, header_fields

LISTED_MAX = 100


def _listed(names: Iterable[str], count: int) -> str:
    """The count, followed by the first `LISTED_MAX` names."""
    return f"{count}: {', '.join(islice(names, LISTED_MAX))}"


def _of_user(info: UserInfo) -> dict[str, str]:
    """The settings of a user that the request has. Passwords are hidden."""
    told = {"userType": info.user_type, "userStatus": info.user_status, "password": info.password and "(hidden)"}
    told["trmqAddedPassword"] = info.trmq_added_password and "(hidden)"
    told["trmqOldPassword"] = "false" if info.trmq_old_password is False else None
    told["trmqSendRate"] = None if info.trmq_send_rate is None else str(info.trmq_send_rate)
    return {name: value for name, value in told.items() if value}


def _of_acl(info: AclInfo) -> dict[str, str]:
    policies = info.policies[:LISTED_MAX]
    entries = (one for policy in policies for one in policy.entries)
    words = ([one.decision or "", "+".join(one.actions[:LISTED_MAX]), one.resource or "", *one.source_ips[:LISTED_MAX]] for one in entries)
    return {"entries": _listed(map(" ".join, words), sum(len(policy.entries) for policy in policies))}


def _of_group(config: SubscriptionGroupConfig) -> dict[str, str]:
    told = {"group": config.group_name, "consumeEnable": str(config.consume_enable).lower(), "retryMaxTimes": str(config.retry_max_times)}
    changes = (f"{name}={value}" if value else name for name, value in islice(config.attributes.items(), LISTED_MAX))
    return told | {"attributes": ",".join(changes)} if config.attributes else told


def _of_groups(body: SubscriptionGroupList) -> dict[str, str]:
    return {"groups": _listed((one.group_name for one in body.group_config_list), len(body.group_config_list))}


def _of_topics(body: CreateTopicListBody) -> dict[str, str]:
    return {"topics": _listed((one.topic_name for one in body.topic_config_list), len(body.topic_config_list))}


def _of_deleted_topics(body: DeleteTopicList) -> dict[str, str]:
    return {"topics": _listed(body.topic_list, len(body.topic_list))}


def _of_deleted_groups(body: DeleteGroupList) -> dict[str, str]:
    return {"groups": _listed(body.group_name_list, len(body.group_name_list)), "cleanOffset": str(body.clean_offset).lower()}


def _of_mode(body: SetMessageRequestModeRequestBody) -> dict[str, str]:
    return {"topic": body.topic, "group": body.consumer_group, "mode": str(body.mode)}


IN_BODY: dict[int, tuple[type, Callable[[Any], dict[str, str]]]] = {
    **dict.fromkeys((Code.AUTH_CREATE_USER, Code.AUTH_UPDATE_USER), (UserInfo, _of_user)),
    **dict.fromkeys((Code.AUTH_CREATE_ACL, Code.AUTH_UPDATE_ACL), (AclInfo, _of_acl)),
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: (SubscriptionGroupConfig, _of_group),
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: (SubscriptionGroupList, _of_groups),
    Code.UPDATE_AND_CREATE_TOPIC_LIST: (CreateTopicListBody, _of_topics),
    Code.DELETE_TOPIC_IN_BROKER_LIST: (DeleteTopicList, _of_deleted_topics),
    Code.DELETE_SUBSCRIPTION_GROUP_LIST: (DeleteGroupList, _of_deleted_groups),
    Code.SET_MESSAGE_REQUEST_MODE: (SetMessageRequestModeRequestBody, _of_mode),
}


def with_audit(handler: Handler, header: type[Header] | None) -> Handler:
    """Wrap the handler of a change, so that each request leaves a line in the audit log."""
    names = (*(() if header is None else (wire_name for _, wire_name in header_fields(header))), ON_BEHALF_OF, CALLERS_IP)

    return lambda round_, conn, command: _audited(round_.broker.guard, conn, command, names, partial(handler, round_, conn, command))


def _audited(guard: Guard, conn: Connection, command: Command, names: tuple[str, ...], run: Callable[[], Answer]) -> Answer:
    caller = guard.caller(command)
    details = fields_in(command, names)
    if command.code == Code.UPDATE_BROKER_CONFIG:
        details |= settings_in(command, UPDATABLE | ADDRESS_KEYS)
    change = Change(conn, command, caller and caller.user.name, details)
    return _with_body(change, run) if command.code in IN_BODY else audited(change, run)


def _with_body(change: Change, run: Callable[[], Answer]) -> HandlerSteps:
    """Add the details from the request's body (`IN_BODY`), which is decoded in steps. Then run the handler under the audit."""
    kind, describe = IN_BODY[change.command.code]
    with suppress(RemoteProtocolError):  # the handler refuses such a body
        change = change._replace(details={**change.details, **describe((yield from decode_in_steps(change.command.body, kind)))})
    answer = audited(change, run)
    while isinstance(answer, Generator):
        answer = yield from answer
    return answer
