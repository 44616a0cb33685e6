"""`Service`: passes each gRPC request from its connection (`http2`) to its handler (`handlers`). `TABLE` lists the methods.

Before a handler runs, the service authenticates the user, finds or creates the client's session, checks the rights for the topic and the
consumer group, and gets the topic's route. Afterwards it sends the response, or turns the handler's error into a refusal. With the kernel,
sends, receives and acks try a fast path first.

A `Flow` is a generator that waits without a task: read `yield from` as `await`, and `run` as starting a task (see `flow`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, NamedTuple

import trio
from google.protobuf.message import DecodeError

from trmq import kernel
from trmq.broker.services.access.policy import on_topic
from trmq.errors import TrmqError
from trmq.wire.names import check_group, is_system_group

from . import schema as pb
from .access import User
from .descriptors import Proto
from .flow import Flow, run
from .handlers import fast_paths, lite, produce, receive, repeats, routes, settle, telemetry
from .handlers.fast_paths import GoOn, Run, Serve
from .http2 import OTHER, Call, GrpcStatus, Method, Requests
from .links import RETRY_PAUSE_S
from .own_user import lacks_right
from .receive_request import read_receive_request
from .schema import Code
from .session import ClientSession, Shared
from .status import OK, Refused, cause_of, code_of, status_of
from .topics import Topic

log = logging.getLogger("trmq.grpc")

CLIENT_ID_BYTES_MAX = 255
PUB = ("Pub",)
SUB = ("Sub",)


def _topic_of_send(request: pb.SendMessageRequest) -> str:
    try:
        return request.messages[0].topic.name
    except IndexError:
        raise Refused(Code.MESSAGE_CORRUPTED, "the request has no message: send at least one") from None


class Rpc(NamedTuple):
    """One method of the gRPC service: its request type, its handler and the rights that it needs.

    A user needs one of the `actions` on the topic. With `SUB` the request names a consumer group, and the user needs that action on the
    group too. `topic` and `group` get those names from a request.
    """

    name: str
    request: type[Proto]
    handler: Callable[[ClientSession, Call, Topic, Any], Flow[Proto | None]] | None = None
    """The handler returns the last response, or None if it has ended the call itself. A method about the session itself has no handler
    here: `Service._serve` has its code."""
    actions: tuple[str, ...] = SUB
    topic: Callable[[Any], str] = attrgetter("topic.name")
    fast_path: Callable[[Run], None] | None = None
    group: Callable[[Any], str] = attrgetter("group.name")
    read: Callable[[bytes], Any] | None = None
    """Decodes the request, for a handler that takes it in another form than `request`. Raises `DecodeError`."""


SEND = Rpc("SendMessage", pb.SendMessageRequest, produce.send_message, PUB, _topic_of_send, fast_paths.take_sends)
RECEIVE = Rpc(
    "ReceiveMessage",
    pb.ReceiveMessageRequest,
    receive.receive_message,
    topic=attrgetter("topic"),
    fast_path=repeats.take_receives,
    group=attrgetter("group"),
    read=read_receive_request,
)
CHANGE = Rpc("ChangeInvisibleDuration", pb.ChangeInvisibleDurationRequest, settle.change_invisible_duration)
TELEMETRY = Rpc("Telemetry", pb.TelemetryCommand)
TERMINATION = Rpc("NotifyClientTermination", pb.GroupRequest)
TABLE = (
    Rpc("QueryRoute", pb.QueryRouteRequest, routes.query_route, (*PUB, *SUB)),
    Rpc("QueryAssignment", pb.QueryAssignmentRequest, routes.query_assignment),
    SEND,
    Rpc("EndTransaction", pb.EndTransactionRequest, produce.end_transaction, PUB),
    Rpc("RecallMessage", pb.RecallMessageRequest, produce.recall_message, PUB),
    RECEIVE,
    Rpc("AckMessage", pb.AckMessageRequest, settle.ack_message, fast_path=fast_paths.take_acks),
    CHANGE,
    Rpc("ForwardMessageToDeadLetterQueue", pb.ForwardMessageToDeadLetterQueueRequest, settle.forward_to_dead_letters),
    Rpc("SyncLiteSubscription", pb.SyncLiteSubscriptionRequest, lite.sync_lite_subscription),
    Rpc("Heartbeat", pb.GroupRequest),
    TELEMETRY,
    TERMINATION,
)


def _path(rpc: Rpc) -> bytes:
    return (pb.SERVICE + rpc.name).encode()


@lru_cache(maxsize=1024)
def _check_group(group: str) -> None:
    """Raise `Refused` unless a client may use this name for its consumer group."""
    if (complaint := check_group(group)) or is_system_group(group):
        raise Refused(Code.ILLEGAL_CONSUMER_GROUP, complaint or f"{group} is a system group: choose another name")


def _with_equal_metadata(requests: Requests) -> list[Requests]:
    """Split requests into consecutive runs with equal metadata. The calls of one run have the same client id and signature."""
    runs: list[Requests] = []
    metadata = None
    for request in requests:
        if request[0].metadata != metadata:
            metadata = request[0].metadata
            runs.append([])
        runs[-1].append(request)
    return runs


class Service:
    """Serves the calls of all connections of a proxy, and owns the sessions. `methods` is the table that each `Channel` gets."""

    def __init__(self, shared: Shared, sessions_max: int) -> None:
        self._shared = shared
        self._sessions_max = sessions_max
        config = shared.config
        self.sessions: dict[tuple[str, bytes], ClientSession] = {}
        """By user and client id."""
        self.methods = {OTHER: Method(lambda requests: None, 0, failed=partial(shared.meter.failed, "unknown"))}
        for rpc in TABLE:
            size = config.request_body_bytes_max
            if rpc is SEND or rpc is TELEMETRY:  # telemetry may carry a long stack trace
                size += config.max_message_size
            take = partial(self._take, rpc, partial(self._begin, rpc), partial(self._go_on, rpc))
            self.methods[_path(rpc)] = Method(take, size, rpc is TELEMETRY, partial(shared.meter.failed, rpc.name))

    def end_if_held(self, call: Call) -> None:
        """At a stop of the endpoint, end the call if it only waits: a Telemetry stream, or a receive without a response so far.

        If a broker still lends messages to such a receive, its handler gives them back.
        """
        if call.method is self.methods[_path(TELEMETRY)]:
            call.end_for_stop()
        elif call.method is self.methods[_path(RECEIVE)] and call.taken and not call.answered:
            call.put(receive.NOTHING, last=True)

    def _take(self, rpc: Rpc, serve: Serve, go_on: GoOn, requests: Requests) -> None:
        """Serve the requests of one read for one method: on its fast path if possible, or else each in a flow.

        A fast path begins without a flow, so it needs a user whose signature is cached, and a session that exists.
        """
        self._shared.meter.requests[rpc.name] += len(requests)
        for some in (requests,) if len(requests) == 1 else _with_equal_metadata(requests):
            call = some[0][0]
            user = self._shared.access.known_user(call) if rpc.fast_path and kernel.compiled else None
            # This user's sends have a rate limit, so each must name the user to the broker. The kernel's sends name no user.
            needs_name = rpc is SEND and user is not None and user.has_send_rate
            if rpc.fast_path and user is not None and not needs_name and (user.name, call.metadata[0]) in self.sessions:
                session = self._session(call, user)
                rpc.fast_path(Run(session, some, partial(self._permit, rpc, session, call, user), serve, go_on))
            else:
                for call, data in some:
                    serve(call, data)

    def _begin(self, rpc: Rpc, call: Call, data: bytes) -> None:
        run(self._serve(rpc, call, data), partial(self._abort, rpc, call, len(data)))

    def _go_on(self, rpc: Rpc, call: Call, request: object, size: int, rest: Flow[Proto | None]) -> None:
        """Finish a call that a fast path has begun: run the flow `rest`, and send its response or its error as `_serve` does."""

        def serve() -> Flow[None]:
            try:
                self._respond(rpc, call, (yield from rest))
            except Exception as error:  # as in `_serve`
                yield from self._fail(rpc, call, request, error)
            call.channel.finished(size)

        run(serve(), partial(self._abort, rpc, call, size))

    def _permit(self, rpc: Rpc, session: ClientSession, call: Call, user: User, topic: str, group: str) -> None:
        """Raise `Refused` unless the user may call this method on the topic and the group. For `SUB`, the session records the result."""
        if rpc.actions is SUB:
            _check_group(group)
            session.require_sub(call, user, topic, group)
        elif user.policy is not None:
            self._shared.access.require(call, user, on_topic(rpc.actions, topic))

    def _serve(self, rpc: Rpc, call: Call, data: bytes) -> Flow[None]:
        """The ordinary path of one request: authenticate it, decode it, check the rights, run its handler, and respond."""
        shared = self._shared
        size = len(data)
        request: Any = None
        try:
            # Each refusal of this method must repeat the request's receipt (see `_refuse`). So it is decoded before the user is checked.
            if rpc is CHANGE:
                request = rpc.request.FromString(data)
            user = yield from shared.access.user_of(call)
            request = request or (rpc.read or rpc.request.FromString)(data)
            data = b""
            session = self._session(call, user)
            if rpc.handler is not None:
                self._permit(rpc, session, call, user, name := rpc.topic(request), rpc.group(request) if rpc.actions is SUB else "")
                topic = shared.topics.known.get(name) or (yield from shared.topics.get(name))
                self._respond(rpc, call, (yield from rpc.handler(session, call, topic, request)))
            elif rpc is TELEMETRY:
                yield from telemetry.take_command(session, call, user, request)
            else:
                # A Heartbeat or a NotifyClientTermination. That of a producer names no group.
                if check_group(request.group.name) is None:
                    session.keeper.note_subscription(request.group.name)
                if rpc is TERMINATION:
                    session.leave()
                call.put(pb.Response(status=OK), last=True)
        except DecodeError:
            call.fail(GrpcStatus.INTERNAL, f"the request cannot be read as one of {rpc.name}: send valid protobuf, with texts in UTF-8")
        except Exception as error:  # a client must not be able to stop the server with a bug
            yield from self._fail(rpc, call, request, error)
        call.channel.finished(size)

    def _respond(self, rpc: Rpc, call: Call, response: Proto | None) -> None:
        if response is not None:
            self._count(rpc, call, response)
            call.put(response, last=True)

    def _fail(self, rpc: Rpc, call: Call, request: Any, error: Exception) -> Flow[None]:
        """Count and log a handler's error, and refuse the call. `request` is None if it was not decoded."""
        if not isinstance(error, TrmqError):
            log.error("%s failed with an unexpected error, so this call is refused; the server keeps running", rpc.name, exc_info=error)
        self._shared.meter.answered(rpc.name, code_of(error), cause_of(error), call)
        if rpc.handler is not None and rpc.actions is SUB and request is not None and lacks_right(error):
            self._note_denied(call, rpc.topic(request))
        # Rust's push consumer repeats a refused receive at once. Without a pause, that would be a busy loop.
        if rpc is RECEIVE and (request is None or request.auto_renew):
            yield from self._shared.tasks.wait(partial(trio.sleep, RETRY_PAUSE_S), "pause")
        _refuse(rpc, call, request, error)

    def _abort(self, rpc: Rpc, call: Call, size: int, error: Exception) -> None:
        """The owner of a call's flow: end the call after a bug in the handling of an error. `size` is that of its request."""
        self._shared.on_bug(rpc.name, error)
        call.end(GrpcStatus.INTERNAL, "this endpoint has a bug: its log has the details")
        call.channel.finished(size)

    def _note_denied(self, call: Call, topic: str) -> None:
        """Tell the client's session that a broker has denied its user the right to read the topic.

        This applies only beside an application, where the brokers check the user's rights and the proxy does not know them.
        """
        user = self._shared.access.application
        if user is not None and (session := self.sessions.get((user.access_key, call.metadata[0]))) is not None:
            session.note_denied(topic)

    def _count(self, rpc: Rpc, call: Call, response: Any) -> None:
        """Give the status of a response to the meter. If its entries have different results, each code of a failure is logged once."""
        meter = self._shared.meter
        status = response.status
        if status.code != Code.MULTIPLE_RESULTS:
            meter.answered(rpc.name, status.code, status.message, call)
            return
        meter.answered(rpc.name, status.code)
        for code, cause in {entry.status.code: entry.status.message for entry in response.entries}.items():
            if code != Code.OK:
                meter.log(rpc.name, Code(code), cause, call)

    def _session(self, call: Call, user: User) -> ClientSession:
        """Return the session of the call's client, and record that the client is alive. A new session gets a task.

        Raises `Refused` for a missing or too long client id, and at the limit of sessions.
        """
        key = user.name, call.metadata[0]
        if (session := self.sessions.get(key)) is None:
            if not 0 < len(key[1]) <= CLIENT_ID_BYTES_MAX:
                raise Refused(Code.CLIENT_ID_REQUIRED, f"the header x-mq-client-id must have 1 to {CLIENT_ID_BYTES_MAX} bytes")
            if len(self.sessions) >= self._sessions_max:
                raise Refused(
                    Code.TOO_MANY_REQUESTS,
                    f"there are {self._sessions_max} gRPC clients, which is this proxy's limit, so it refuses new ones: "
                    "raise connectionsMax and ulimit -n",
                )
            session = self.sessions[key] = ClientSession(self._shared, call, user.name)
            self._shared.instance.nursery.start_soon(self._keep, key)
        session.heard = call.channel.now
        session.channel = call.channel
        session.limited_sender = user.name if user.has_send_rate else ""
        return session

    async def _keep(self, key: tuple[str, bytes]) -> None:
        """The task of one session: run it until its client has gone, then remove and close it."""
        await self.sessions[key].run()
        await self.sessions.pop(key).aclose()


def _refuse(rpc: Rpc, call: Call, request: object, error: Exception) -> None:
    """End a call with an error, in the form that clients expect for this method."""
    if rpc is TELEMETRY:
        code = code_of(error)
        status = GrpcStatus.INVALID_ARGUMENT if code < Code.TOO_MANY_REQUESTS else GrpcStatus.UNAVAILABLE
        call.end(GrpcStatus.UNAUTHENTICATED if code is Code.UNAUTHORIZED else status, cause_of(error))
    elif isinstance(request, pb.ChangeInvisibleDurationRequest):
        # Clients keep the receipt of any response, also of a refusal. An empty one would replace their valid receipt.
        call.put(pb.ChangeInvisibleDurationResponse(status=status_of(error), receipt_handle=request.receipt_handle), last=True)
    else:
        call.put(pb.Response(status=status_of(error)), last=True)
