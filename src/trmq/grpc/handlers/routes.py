"""The handlers of QueryRoute and QueryAssignment, which tell a gRPC client the queues of a topic.

Each queue has the address by which the client has reached the proxy, so a port mapping or a load balancer works.

Source: ref:grpc#4.
"""

from __future__ import annotations

import ipaddress

from trmq.errors import ConfigError, RemoteRefused
from trmq.grpc import schema as pb
from trmq.grpc.flow import Flow
from trmq.grpc.http2 import Call
from trmq.grpc.schema import AddressScheme, Code, Permission
from trmq.grpc.session import ClientSession
from trmq.grpc.status import OK, Refused, check_count, code_of
from trmq.grpc.topics import Topic
from trmq.grpc.versions import knows
from trmq.remoting import parse_address
from trmq.wire.lite import BIND_TOPIC

ANY_QUEUE = -1
"""The queue id of an assignment that covers all queues of a broker group."""
ECHO_BYTES_MAX = 4096
"""The largest request. Each queue of the response repeats the request's topic and endpoints, which multiplies their size."""


def query_route(session: ClientSession, call: Call, topic: Topic, request: pb.QueryRouteRequest) -> Flow[pb.QueryRouteResponse]:
    """Return the topic's queues from a fresh route, each with its permission and the message types that the client knows."""
    topic = yield from session.shared.topics.get(topic.name, fresh=True)
    endpoints = _endpoints(call, request)
    readable = set(topic.readable)
    writable = set(topic.writable)
    types = [kind for kind in topic.types if knows(session.language, call, kind)]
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


def query_assignment(
    session: ClientSession, call: Call, topic: Topic, request: pb.QueryAssignmentRequest
) -> Flow[pb.QueryAssignmentResponse]:
    """Tell a push consumer from where to receive: from each broker group as a whole, or in an orderly group from each queue.

    A push consumer works on one response at a time for each assignment. With one assignment for each queue, ordered queues run in parallel.
    """
    if not topic.readable:
        raise Refused(Code.FORBIDDEN, f"topic {topic.name} has no readable queue: check its perm, and that of its brokers")
    each = yield from _assigns_each_queue(session, call, topic, request.group.name)
    endpoints = _endpoints(call, request)
    queues = [
        pb.MessageQueue(
            topic=request.topic, id=id, permission=Permission.READ_WRITE, broker=pb.Broker(name=name, id=0, endpoints=endpoints)
        )
        for name, id in dict.fromkeys((queue.broker_name, queue.queue_id if each else ANY_QUEUE) for queue in topic.readable)
    ]
    return pb.QueryAssignmentResponse(status=OK, assignments=[pb.Assignment(message_queue=queue) for queue in queues])


def _assigns_each_queue(session: ClientSession, call: Call, topic: Topic, name: str) -> Flow[bool]:
    """Whether the consumer group gets an assignment for each queue, instead of one for each broker group."""
    try:
        group = yield from session.group_config(call, topic.name, session.shared.topics.any_broker(topic), name)
    except RemoteRefused as error:
        if code_of(error) is not Code.CONSUMER_GROUP_NOT_FOUND:
            raise
        return False  # as at Apache's proxy, only the receives are refused
    return group.consume_message_orderly and BIND_TOPIC not in group.attributes


def _endpoints(call: Call, request: pb.QueryRouteRequest | pb.QueryAssignmentRequest) -> pb.Endpoints:
    """Return the proxy's address as the client knows it: from the request, else from `:authority`, else from the socket."""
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
