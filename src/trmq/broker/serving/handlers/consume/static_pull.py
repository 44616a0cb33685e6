"""Pulls from a static topic. The leader serves its own last part like any queue, and forwards a pull of an older part.

A logical queue is a sequence of *parts*, each a physical queue of one broker group. The group with the last part is the *leader*.

Records keep their physical offsets. The client adds the answer's `offsetDelta`.

Source: `PullMessageProcessor#rewriteRequestForStaticTopic`, `#rewriteResponseForStaticTopic`.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio
from msgspec.structs import asdict, replace

from trmq.broker.services.clients.contest import Contest, RetryContest, own_part
from trmq.broker.services.clients.subscription import Subscription
from trmq.broker.serving.static_topics.parts import forward, proof
from trmq.broker.state.round import Round
from trmq.common.message_filter import ALL_TAGS, TAG
from trmq.errors import RemoteProtocolError, RemoteRefused
from trmq.host import Buffer
from trmq.log import Pull, PullStatus, Store
from trmq.wire.bodies.mapping import Part
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response, fields_of
from trmq.wire.headers.pull import OFFSET_RESET, OTHER_HISTORY, PULL_COMMIT_OFFSET, PULL_SUBSCRIPTION, PULL_SUSPEND, PullMessage
from trmq.wire.headers.pull import PullMessageResponse as Response
from trmq.wire.trail import trail_from

NOTHING = frozenset({ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY, ResponseCode.PULL_OFFSET_MOVED})
"""The codes of a pull that was served, but has no messages."""
OWN_CODES = {
    PullStatus.FOUND: ResponseCode.SUCCESS,
    PullStatus.NO_MATCHED_MESSAGE: ResponseCode.PULL_RETRY_IMMEDIATELY,
    PullStatus.OFFSET_FOUND_NULL: ResponseCode.PULL_NOT_FOUND,
}
"""The response code for each status of `own_part`."""
UNDECIDED_S = 0.5
"""How long a long poll waits at the end of a part while the next part has no logical offsets."""


class PartPull(PullMessage):
    """A pull of the last part of the queue `logical_id`, in physical numbers. `delta` makes an offset logical."""

    logical_id: int = 0
    delta: int = 0
    older_commit: int | None = None
    """The pull's logical commit, if that is not beyond the part's first offset."""

    @classmethod
    def of(cls, header: PullMessage, part: Part) -> PartPull:
        """Translate a pull of a logical queue into a pull of `part`.

        A commit for an older part is left out. Consumers also commit with a separate request.
        """
        commits = header.commit_offset > part.logic_offset or not part.logic_offset
        physical = replace(
            header,
            queue_id=part.queue_id,
            queue_offset=part.physical(header.queue_offset),
            commit_offset=part.physical(header.commit_offset),
            sys_flag=header.sys_flag if commits else header.sys_flag & ~PULL_COMMIT_OFFSET,
            last_read=header.last_read and trail_from(header.last_read, part.logic_offset),
        )
        older = header.commit_offset if header.sys_flag & PULL_COMMIT_OFFSET and not commits else None
        return cls(**asdict(physical), logical_id=header.queue_id, delta=part.logic_offset, older_commit=older)

    def answer(
        self, request: Command, code: int, remark: str | None, suggest: int, to: int, low: int, high: int, slices: Sequence[Buffer], _: int
    ) -> bytes:
        """`pull_answer` with logical offsets."""
        delta = self.delta
        if code == ResponseCode.PULL_OFFSET_MOVED and remark == OTHER_HISTORY and self.older_commit is not None:
            to = self.older_commit - delta  # Java's consumer drops its unfinished messages, and commits this offset
        fields = Response(suggest, to + delta, low + delta, high + delta, delta)
        return encode_response(request, code, fields, remark=remark, body=b"".join(slices))


def check_end(store: Store, header: PullMessage) -> None:
    """Refuse a forwarded pull at the visible end of a part, if unconfirmed messages follow there.

    A consumer leaves a part at its end, so no message may appear there later.
    """
    queue = store.find_queue(header.topic, header.queue_id)
    if queue is not None and queue.index.max_offset <= header.queue_offset < queue.next_offset:
        raise RemoteProtocolError(
            "the pull is refused for now: the static topic's queue was remapped, and the last messages that this broker stored before "
            "the remapping are not confirmed yet as safely stored; try again",
            ResponseCode.SYSTEM_BUSY,
        )


async def pull_older(
    round_: Round, command: Command, header: PullMessage, subscription: Subscription, parts: Sequence[Part], queue_id: int
) -> bytes:
    """Pull from `parts[0]`. At its end, the answer sends the consumer on to `parts[1]`, if there is one.

    `queue_id` is the physical queue of this broker's own part.
    """
    part = parts[0]
    offset = parts[0].physical(header.queue_offset)
    asked = replace(
        header,
        queue_offset=offset,
        sys_flag=PULL_SUBSCRIPTION,
        subscription=subscription.data.sub_string,
        expression_type=subscription.kind,
    )
    if subscription.contest is not None:
        # Only this broker knows the filter of this puller. So it fetches all messages, without inner batches, and chooses itself.
        asked = replace(asked, subscription=ALL_TAGS, expression_type=TAG, max_msg_bytes=None)
    fields = fields_of(asked) | proof(command, header.last_read, parts)
    answer = await forward(round_, header.topic, part, RequestCode.PULL_MESSAGE, fields)
    code = answer.code
    delta = part.logic_offset
    if code != ResponseCode.SUCCESS and code not in NOTHING:
        raise RemoteRefused(code, f"{part.bname}: {answer.remark}")
    told = answer.header(Response)
    to = told.next_begin_offset + delta
    body = answer.body
    remark = answer.remark
    if code == ResponseCode.SUCCESS and subscription.contest is not None:
        own, waits = _own_part(body, told, offset, subscription.contest)
        if waits:  # the status knows only this broker's part, all of which waits too
            round_.broker.disputes.note_wait(header.consumer_group, header.topic, queue_id, 0)
        code = OWN_CODES[own.status]
        to = own.next_offset + delta
        body = b"".join(own.slices)
        remark = own.status
    if answer.remark == OTHER_HISTORY and header.commit_offset > 0:
        to = min(to, header.commit_offset)  # its unfinished messages may be in an earlier part
    # The consumer has reached the end of this part. It goes on in the next one, or waits until that has logical offsets.
    if code in NOTHING and offset >= told.max_offset and answer.remark not in (OFFSET_RESET, OTHER_HISTORY):
        if len(parts) > 1:
            code = ResponseCode.PULL_RETRY_IMMEDIATELY
            to = parts[1].logic_offset
        else:
            code = ResponseCode.PULL_NOT_FOUND
            to = header.queue_offset
            if header.sys_flag & PULL_SUSPEND:
                await trio.sleep(UNDECIDED_S)
    elif code == ResponseCode.PULL_NOT_FOUND and header.sys_flag & PULL_SUSPEND:
        # The group is paused there, or the next message is another member's. The consumer would ask again at once.
        await trio.sleep(UNDECIDED_S)
    logical = Response(0, to, told.min_offset + delta, max(told.max_offset + delta, parts[-1].logic_offset), delta)
    return encode_response(command, code, logical, remark=remark, body=body)


def _own_part(records: Buffer, told: Response, start: int, contest: Contest | RetryContest) -> tuple[Pull, bool]:
    """`own_part` for the answer of another broker."""
    found = Pull(
        status=PullStatus.FOUND,
        next_offset=told.next_begin_offset,
        min_offset=told.min_offset,
        max_offset=told.max_offset,
        slices=[memoryview(records)],
        size=len(records),
        count=told.next_begin_offset - start,
        last_phy=-1,
    )
    return own_part(found, start, contest)
