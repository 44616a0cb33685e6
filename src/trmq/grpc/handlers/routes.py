"""QueryRoute and QueryAssignment. Each queue has the address that the client has used, so a port mapping or a load balancer works.

Source: ref:grpc#4.
"""

from __future__ import annotations

import ipaddress
import re

from trmq.errors import ConfigError
from trmq.grpc import schema as pb
from trmq.grpc.flow import Flow
from trmq.grpc.http2 import Call
from trmq.grpc.schema import AddressScheme, Code, MessageType, Permission
from trmq.grpc.session import Session
from trmq.grpc.status import OK, Refused, check_count
from trmq.grpc.topics import Topic
from trmq.remoting import parse_address
from trmq.wire.lite import BIND_TOPIC

ANY_QUEUE = -1
ECHO_BYTES_MAX = 4096
"""Each queue of a response repeats the request's topic and endpoints."""
TYPES_SINCE = {
    "JAVA": {MessageType.LITE: (5, 1), MessageType.PRIORITY: (5, 2)},
    "DOTNET": {MessageType.LITE: (5, 2), MessageType.PRIORITY: (5, 2)},
}
"""The clients of these languages reject a route with a message type that they do not know. The others ignore it."""
_VERSION = re.compile(r"(\d{1,9})\.(\d{1,9})")


def query_route(session: Session, call: Call, topic: Topic, request: pb.QueryRouteRequest) -> Flow[pb.QueryRouteResponse]:
    topic = yield from session.shared.topics.get(topic.name, fresh=True)
    endpoints, readable, writable = _endpoints(call, request), set(topic.readable), set(topic.writable)
    types = _known_types(session, call, topic)
    queues = [
        pb.MessageQueue(
            topic=request.topic,
            id=queue.queue_id,
            permission=Permission.WRITE if queue not in readable else Permission.READ_WRITE if queue in writable else Permission.READ,
            broker=pb.Broker(name=queue.broker_name, id=0, endpoints=endpoints),
            accept_message_types=types,
        )
        for queue in dict.fromkeys((*topic.readable, *topic.writable))
    ]
    if not queues:
        raise Refused(Code.FORBIDDEN, f"topic {topic.name} can be neither read nor written: check its perm, and that of its brokers")
    return pb.QueryRouteResponse(status=OK, message_queues=queues)


def query_assignment(session: Session, call: Call, topic: Topic, request: pb.QueryAssignmentRequest) -> Flow[pb.QueryAssignmentResponse]:
    """A push consumer works on one response at a time. So in an orderly group it asks each queue alone, and the queues run in parallel."""
    if not topic.readable:
        raise Refused(Code.FORBIDDEN, f"topic {topic.name} has no readable queue: check its perm, and that of its brokers")
    group = yield from session.group_config(call, topic.name, session.shared.topics.any_broker(topic), request.group.name)
    each, endpoints = group.consume_message_orderly and BIND_TOPIC not in group.attributes, _endpoints(call, request)
    queues = [
        pb.MessageQueue(
            topic=request.topic, id=id, permission=Permission.READ_WRITE, broker=pb.Broker(name=name, id=0, endpoints=endpoints)
        )
        for name, id in dict.fromkeys((queue.broker_name, queue.queue_id if each else ANY_QUEUE) for queue in topic.readable)
    ]
    return pb.QueryAssignmentResponse(status=OK, assignments=[pb.Assignment(message_queue=queue) for queue in queues])


def _known_types(session: Session, call: Call, topic: Topic) -> list[MessageType]:
    """A client that names no version counts as an old one: it then cannot send the newer types, but it starts."""
    since = TYPES_SINCE.get(session.language, {})
    named = _VERSION.match(call.text(b"x-mq-client-version"))
    version = (int(named[1]), int(named[2])) if named else (0, 0)
    return [kind for kind in topic.types if version >= since.get(kind, version)]


def _endpoints(call: Call, request: pb.QueryRouteRequest | pb.QueryAssignmentRequest) -> pb.Endpoints:
    check_count(request.ByteSize(), "bytes", most=ECHO_BYTES_MAX)
    if request.endpoints.addresses:
        return request.endpoints
    try:
        host, port = parse_address(call.text(b":authority")[:ECHO_BYTES_MAX])
    except ConfigError:
        host, port = call.channel.local
    try:
        scheme = AddressScheme.IPv4 if ipaddress.ip_address(host).version == 4 else AddressScheme.IPv6
    except ValueError:
        scheme = AddressScheme.DOMAIN_NAME
    return pb.Endpoints(scheme=scheme, addresses=[pb.Address(host=host, port=port)])
