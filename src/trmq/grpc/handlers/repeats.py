"""The fast path of ReceiveMessage.

A consumer sends the same request again and again. So the session keeps the `ReceivePlan` for that request, and the pop is sent with a
callback in place of a flow.

As in `fast_paths`, nothing is refused here and nothing waits. A request that needs more goes to the ordinary handler. An answer that needs
more, such as an error or messages for a cancelled call, goes to the second half of that handler (`receive.respond`).
"""

from __future__ import annotations

from functools import partial

import trio
from google.protobuf.message import DecodeError

from trmq.errors import ConnectionLost, TrmqError
from trmq.grpc.http2 import Call
from trmq.grpc.leases import TRACKED_MAX
from trmq.grpc.receive_plan import ReceivePlan
from trmq.grpc.receive_request import REMEMBERED_BYTES_MAX, ReceiveRequest, split_receive_request
from trmq.grpc.session import ClientSession
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command

from .fast_paths import GoOn, Run
from .receive import Receive, plan_of, polling_end, respond

PLANS_MAX = 256
"""The most plans that one session keeps. It needs a limit, because the client chooses the queue ids."""


def take_receives(run: Run) -> None:
    """Start the pop of each ReceiveMessage call of the run, or give the call to the ordinary handler."""
    for call, data in run.requests:
        if not _pop(run, call, data):
            run.serve(call, data)


def _pop(run: Run, call: Call, data: bytes) -> bool:
    """Send the pop for one call, without waiting. False if the ordinary handler must take the call."""
    session = run.session
    links = run.session.links
    now = call.channel.now
    if not call.open or len(data) > REMEMBERED_BYTES_MAX or len(session.leases.tracked) >= TRACKED_MAX:
        return False
    try:
        request, attempt_id = split_receive_request(data)
        plan = _plan(run, request, now)
    except (DecodeError, TrmqError):
        return False
    if plan is None or plan.is_lite or (conn := links.open_to(links.consumer_address(request.topic, plan.broker))) is None:
        return False
    receive = Receive(session, call, plan, attempt_id)
    until = polling_end(session, call, request, now)
    session.begin_work()
    session.begin_receive(call)
    then = partial(_answered, session, call, receive, until, len(data), run.go_on)
    conn.request_now(RequestCode.POP_MESSAGE, receive.header(until - now), then)
    return True


def _plan(run: Run, request: ReceiveRequest, now: float) -> ReceivePlan | None:
    """Return the plan for this request: the kept one, unless the request, the group's configuration or the subscription has changed.

    None if the call may go to several broker groups, or if the topic or the group's configuration must be fetched first. Raises `Refused`.
    """
    session = run.session
    if (topic := run.topic(request.topic, request.group)) is None:
        return None
    if len(topic.brokers) == 1:
        (broker,) = topic.brokers
    elif (broker := request.broker) not in topic.brokers or not request.auto_renew:
        return None
    if (known := session.shared.groups.get((broker, request.group))) is None or now >= known.fresh_until:
        return None
    plan = session.plans.get(key := (request.topic, broker, request.queue_id))
    subscription = session.subscriptions.get(request.topic)
    config = known.config_in(topic)
    if plan is None or plan.request is not request or plan.group is not config or plan.subscription is not subscription:
        session.limits_attempts[broker] = known.limits_attempts
        plan = plan_of(session, topic, request, broker, config)
        if len(session.plans) < PLANS_MAX:
            session.plans[key] = plan
    return plan


def _answered(
    session: ClientSession, call: Call, receive: Receive, until: float, size: int, go_on: GoOn, got: Command | ConnectionLost
) -> None:
    """Take the broker's answer to the pop: deliver its messages at once, or let the ordinary handler go on with it.

    `size` is the request's size in bytes, and `until` the end of the long polling.
    """
    if isinstance(got, Command) and not got.code and _deliver(session, call, receive, got):
        session.end_receive(call)
        call.channel.finished(size)
    else:
        receive.answers = [got]
        go_on(call, receive.plan.request, size, session.work(respond(session, call, receive.pop(call, until))))
    session.end_work()


def _deliver(session: ClientSession, call: Call, receive: Receive, answer: Command) -> bool:
    """Deliver all messages if each check of `respond` passes at once. Else nothing is sent."""
    now = trio.current_time()
    request = receive.plan.request
    if not call.open or session.leaving or session.is_idle_at(now) or (user := session.shared.access.known_user(call)) is None:
        return False
    session.got_message_at = now
    try:
        session.require_sub(call, user, request.topic, request.group)
        return receive.deliver_plain(answer, now)
    except Exception:  # `respond` meets the error again and answers it; from here, a bug would stop the server
        return False
