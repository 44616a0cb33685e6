"""The handler of SyncLiteSubscription, by which a gRPC consumer changes its set of lite topics.

A broker has these subscriptions only in memory. So the session keeps them too, and sends them to a new master before the first pop.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from trmq.grpc import schema as pb
from trmq.grpc.flow import Flow, gather
from trmq.grpc.http2 import Call
from trmq.grpc.links import LinkState
from trmq.grpc.messages import checked_lite_topic
from trmq.grpc.schema import Code
from trmq.grpc.schema import LiteSubscriptionAction as Action
from trmq.grpc.session import ClientSession
from trmq.grpc.status import OK, Refused
from trmq.grpc.topics import Topic
from trmq.wire.bodies import encode_body
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.lite import LiteSubscription, LiteSubscriptions, OffsetOption

QUOTA = 2000
"""The most lite topics of one client, as in Apache."""
_ACTIONS: dict[int, Any] = {action: action.name for action in Action}


def sync_lite_subscription(session: ClientSession, call: Call, topic: Topic, request: pb.SyncLiteSubscriptionRequest) -> Flow[pb.Response]:
    """Apply the change at each of the topic's broker groups that has a master (at each one, if none has), and then in the session."""
    if request.action not in _ACTIONS:
        raise Refused(Code.BAD_REQUEST, f"there is no action {request.action} for a lite subscription: give 0 to {len(Action) - 1}")
    known = session.lite_topics or {}
    now_ms = session.shared.instance.host.wall_ms()
    names = map(checked_lite_topic, request.lite_topic_set[: QUOTA + 1])
    # Each lite topic has the time at which the client subscribed to it. 0 is an unknown time.
    named = {name: now_ms if request.action == Action.PARTIAL_ADD else known.get(name, 0) for name in names}
    if max(len(request.lite_topic_set), len(_after(request.action, known, named))) > QUOTA:
        raise Refused(Code.LITE_SUBSCRIPTION_QUOTA_EXCEEDED, f"a client may have at most {QUOTA} lite topics: use more clients")
    entry = LiteSubscription(_ACTIONS[request.action], session.client_id, request.group.name, topic.name, list(named))
    entry.trmq_since_ms = list(named.values())
    for field, value in request.offset_option.ListFields():
        entry.offset_option = OffsetOption(field.name.upper(), value)  # type: ignore[arg-type, unused-ignore]  # the names are the same
    body = encode_body(LiteSubscriptions([entry]))
    session.requests.lite_parent = topic.name

    def attempt(broker: str) -> Flow[Command]:
        yield from restore_subscriptions(session, topic.name, broker, entry.group)
        return (yield from session.links.request(topic.name, broker, RequestCode.LITE_SUBSCRIPTION_CTL, None, body))

    up = [broker for broker in topic.brokers if session.shared.topics.has_master(topic, broker)] or topic.brokers
    yield from gather([session.links.retry(call, topic.name, partial(attempt, broker)) for broker in up])
    # A broker group that was down has missed this change. It gets the whole set again before its next pop.
    for conn in session.links.connections():
        if conn.states[LinkState].broker not in up:
            conn.states[LinkState].knows_lite_topics = False
    session.lite_topics = _after(request.action, session.lite_topics or {}, named)
    return pb.Response(status=OK)


def _after(action: int, before: dict[str, int], named: dict[str, int]) -> dict[str, int]:
    """The client's lite topics after `action` with the `named` ones."""
    if action == Action.PARTIAL_REMOVE:
        return {name: since_ms for name, since_ms in before.items() if name not in named}
    return before | named if action == Action.PARTIAL_ADD else named if action == Action.COMPLETE_ADD else {}


def restore_subscriptions(session: ClientSession, topic: str, broker: str, group: str) -> Flow[None]:
    """Send all the client's lite topics to the master, once for each connection. A restart or a failover gives a new connection."""
    links = session.links
    conn = links.connected(topic, broker) or (yield from links.connect(topic, broker))
    if not conn.states[LinkState].knows_lite_topics and session.lite_topics is not None:
        entry = LiteSubscription("COMPLETE_ADD", session.client_id, group, topic, list(session.lite_topics))
        entry.trmq_since_ms = list(session.lite_topics.values())
        yield from links.request(topic, broker, RequestCode.LITE_SUBSCRIPTION_CTL, None, encode_body(LiteSubscriptions([entry])))
    conn.states[LinkState].knows_lite_topics = True
