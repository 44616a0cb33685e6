"""Serves the requests about the offsets of a static topic's queue: its first offset, its end, a search by time, and a group's offset.

Clients see one *logical* queue. It is a chain of *parts*, oldest first, and each part is a physical queue of some broker group. The broker
group with the last part is the *leader*. It gets the request, asks the parts for their physical offsets, and answers with a logical offset.

**A group's offset is kept by the part that contains it**, as a physical offset. The newest part with an offset above 0 decides. So a commit
that goes back sets the later parts to 0, and a commit of a part's first offset is stored as the end of the part before. Apache lets the
newest part with any offset decide, so its groups cannot go back into an older part. In the background, the leader sets the
parts before the deciding one to their ends (`PassedParts`).

Source: `ConsumerManageProcessor#rewriteRequestForStaticTopic`, `AdminBrokerProcessor#rewriteRequestForStaticTopic`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from functools import partial, wraps

import attrs

from trmq.broker.base.commit.pending_acks import Stored
from trmq.broker.base.turns import finished
from trmq.broker.services.changes.elected import ElectedChanges
from trmq.broker.services.passed_parts import Key
from trmq.broker.serving.handlers.cold import Crowded
from trmq.broker.serving.static_topics.parts import forward, is_physical, naming, proof
from trmq.broker.state.round import Handler, Round
from trmq.broker.tables.mappings import place_of, readable_parts
from trmq.errors import RemoteProtocolError, RemoteRefused
from trmq.host import WouldBlock
from trmq.remoting import Answer, Connection, Job
from trmq.wire.bodies.mapping import Part
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response, fields_of
from trmq.wire.frame import FrameDecoder
from trmq.wire.headers.pull import (
    BEGAN_MS,
    LAST_READ,
    OFFSET_CHOSEN,
    GetEarliestMsgStoretimeResponse,
    GetMinOffset,
    OffsetResponse,
    QueryConsumerOffset,
    SearchOffset,
    UpdateConsumerOffset,
)
from trmq.wire.trail import trail_from


@attrs.frozen
class LogicalQueue:
    """A logical queue, as one request sees it. `parts` are its readable parts, oldest first."""

    round: Round
    conn: Connection
    command: Command
    topic: str
    parts: list[Part]

    async def ask(self, part: Part, code: int, **fields: str) -> Command:
        """Send a request to a part, here or at another broker group.

        Returns an answer with SUCCESS or QUERY_NOT_FOUND. Raises `RemoteRefused` for any other code.
        """
        if part.bname == self.round.broker.config.broker_name:
            answer = await self._ask_here(Command(code, 0, fields=fields | naming(self.topic, part)))
        else:
            answer = await forward(self.round, self.topic, part, code, fields)
        if answer.code not in (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND):
            raise RemoteRefused(answer.code, f"{part.bname}: {answer.remark}")
        return answer

    async def _ask_here(self, command: Command) -> Command:
        """Call this broker's own handler, wait for all that it needs, and return the decoded answer."""
        while True:
            try:
                answer = self.round.handlers[command.code](self.round, self.conn, command)
                if isinstance(answer, Generator):
                    answer = await finished(answer)
            except Crowded as crowded:
                # The connection has too many jobs, and this request is one of them. If each waited for another to end, none would end.
                answer = crowded.job
                break
            except WouldBlock as blocked:
                await blocked.over()
            else:
                break
        # Under elections, an offset commit may have appended a record. Write it, and wait for the answer.
        if isinstance(answer, Stored) and isinstance(changes := self.round.changes, ElectedChanges):
            await self.round.opened.commit()
            answer = await changes.answer(answer.answer)
        frame = await answer.run() if isinstance(answer, Job) else answer
        assert isinstance(frame, bytes)
        return FrameDecoder().feed(frame)[0]

    async def offset(self, part: Part, code: int, **fields: str) -> int:
        """Ask a part for a physical offset. Returns -1 if there is none."""
        answer = await self.ask(part, code, **fields)
        return -1 if answer.code else answer.header(OffsetResponse).offset

    async def committed(self, part: Part, group: str) -> int:
        """The group's physical offset in this part, or -1."""
        return await self.offset(part, RequestCode.QUERY_CONSUMER_OFFSET, consumerGroup=group, setZeroIfNotFound="false")

    async def first_ms(self, part: Part) -> int:
        """The store time of the part's first message. It is negative if there is none."""
        return (await self.ask(part, RequestCode.GET_EARLIEST_MSG_STORETIME)).header(GetEarliestMsgStoretimeResponse).timestamp

    def answer(self, part: Part, offset: int) -> bytes:
        """Answer the client with the logical offset for this physical `offset` of `part`."""
        return encode_response(self.command, ResponseCode.SUCCESS, OffsetResponse(part.logic_offset + offset))


def _queue(round_: Round, conn: Connection, command: Command) -> LogicalQueue | None:
    """The logical queue that the request names, or None. A request with an empty `BEGAN_MS` asks about the topic, and names no queue."""
    broker = round_.broker
    mapping = broker.topics.mappings.get(command.ext.get("topic", ""))
    if mapping is None or is_physical(broker.config, command) or command.ext.get(BEGAN_MS) == "":
        return None
    header = command.header(GetMinOffset)  # each of these requests has its two fields
    return LogicalQueue(round_, conn, command, header.topic, readable_parts(mapping, header.queue_id))


def or_logical(answer: Callable[[LogicalQueue], Awaitable[bytes]]) -> Callable[[Handler], Handler]:
    """Wrap the handler for physical queues, so that `answer` serves logical ones."""

    def wrap(handler: Handler) -> Handler:
        @wraps(handler)
        def run(round_: Round, conn: Connection, command: Command) -> Answer:
            if round_.broker.topics.mappings and (queue := _queue(round_, conn, command)) is not None:
                return Job(partial(answer, queue))
            return handler(round_, conn, command)

        return run

    return wrap


async def max_offset(queue: LogicalQueue) -> bytes:
    return queue.answer(queue.parts[-1], await queue.offset(queue.parts[-1], RequestCode.GET_MAX_OFFSET))


async def min_offset(queue: LogicalQueue) -> bytes:
    return queue.answer(queue.parts[0], await queue.offset(queue.parts[0], RequestCode.GET_MIN_OFFSET))


async def earliest_time(queue: LogicalQueue) -> bytes:
    """Answer with the store time of the logical queue's first message, or with -1."""
    found = -1
    for part in queue.parts:
        if (found := await queue.first_ms(part)) >= 0:
            break
    return encode_response(queue.command, ResponseCode.SUCCESS, GetEarliestMsgStoretimeResponse(found))


async def search(queue: LogicalQueue) -> bytes:
    """Answer with the logical offset for a time.

    With the boundary LOWER, the oldest part with a message at that time or later decides. With UPPER, the newest part with a message at
    that time or earlier decides.
    """
    header = queue.command.header(SearchOffset)
    parts = queue.parts if header.boundary == "LOWER" else queue.parts[::-1]
    for part in parts:
        found = await queue.offset(part, RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, **fields_of(header))
        if part is parts[-1]:
            break
        if header.boundary == "LOWER" and found < await queue.offset(part, RequestCode.GET_MAX_OFFSET):
            break
        if header.boundary == "UPPER" and 0 <= await queue.first_ms(part) <= header.timestamp:
            break
    return queue.answer(part, max(0, found))


async def group_offset(queue: LogicalQueue) -> bytes:
    """Answer with the group's logical offset.

    The newest part with an offset above 0 decides. If there are only offsets of 0, the group is at the start of the oldest part that has
    one.
    """
    command = queue.command
    header = queue.command.header(QueryConsumerOffset)
    at_start = None
    for part in reversed(queue.parts):
        offset = await queue.committed(part, header.consumer_group)
        if offset > 0:
            _finish_passed_soon(queue, (header.consumer_group, header.topic, header.queue_id))
            return queue.answer(part, offset)
        if offset == 0:
            at_start = part
    if at_start is not None:
        return queue.answer(at_start, 0)
    began = {BEGAN_MS: command.ext[BEGAN_MS][:20]} if BEGAN_MS in command.ext else {}
    # No part has an offset, so the group is new. It starts in the first part that has messages behind its start offset there.
    for part in () if header.set_zero_if_not_found is False else queue.parts:
        offset = await queue.offset(part, RequestCode.QUERY_CONSUMER_OFFSET, consumerGroup=header.consumer_group, **began)
        if offset < 0:
            break
        if part is queue.parts[-1] or offset < await queue.offset(part, RequestCode.GET_MAX_OFFSET):
            return queue.answer(part, offset)
    return encode_response(command, ResponseCode.QUERY_NOT_FOUND, remark="Not found, maybe this group consumer boot first")


def or_logical_commit(handler: Handler) -> Handler:
    """Wrap the handler of commits, so that it also takes logical offsets.

    A commit within the leader's own last part is stored at once, in the order of the connection. Any other commit becomes a job.
    """

    @wraps(handler)
    def run(round_: Round, conn: Connection, command: Command) -> Answer:
        broker = round_.broker
        if not broker.topics.mappings or (queue := _queue(round_, conn, command)) is None:
            return handler(round_, conn, command)
        header = command.header(UpdateConsumerOffset)
        last = queue.parts[-1]
        if header.commit_offset < 0:
            raise RemoteProtocolError(f"commitOffset {header.commit_offset} must not be negative", ResponseCode.INVALID_PARAMETER)
        offset = last.physical(header.commit_offset)
        if last.bname != broker.config.broker_name or (not offset and len(queue.parts) > 1):
            return Job(partial(_commit_and_finish, queue, header))
        _finish_passed_soon(queue, (header.consumer_group, header.topic, header.queue_id))
        fields = command.ext | naming(queue.topic, last) | {"commitOffset": str(offset)}
        if header.last_read:
            fields[LAST_READ] = trail_from(header.last_read, last.logic_offset)
        return handler(round_, conn, Command(command.code, command.opaque, command.flag, fields=fields, serialize=command.serialize))

    return run


async def _commit_and_finish(queue: LogicalQueue, header: UpdateConsumerOffset) -> bytes:
    key = header.consumer_group, header.topic, header.queue_id
    with queue.round.passed_parts.committing(key):
        answer = await _commit_older(queue, header)
    if place_of(queue.parts, header.commit_offset):
        _finish_passed_soon(queue, key)
    return answer


def _finish_passed_soon(queue: LogicalQueue, key: Key) -> None:
    broker = queue.round.broker
    if len(queue.parts) > 1 and key[0] in broker.groups.table and not broker.is_slave:
        queue.round.passed_parts.start(key, partial(_finish_passed, queue, key))


async def _finish_passed(queue: LogicalQueue, key: Key) -> None:
    """Commit the end of each part before the one that decides the group's offset. That leaves the logical offset as it is."""
    group, topic, queue_id = key
    broker = queue.round.broker
    mapping = broker.topics.mappings.get(topic)
    hosted = None if mapping is None else mapping.hosted_queues.get(queue_id)
    # Since a failed attempt, the queue may have moved, and the topic or the group may have been deleted.
    if mapping is None or not hosted or hosted[-1].bname != mapping.bname or group not in broker.groups.table:
        return
    passed = list(readable_parts(mapping, queue_id))
    while passed and await queue.committed(passed.pop(), group) <= 0:
        pass
    for part in passed:
        end = await queue.offset(part, RequestCode.GET_MAX_OFFSET)
        if max(0, await queue.committed(part, group)) < end:
            # This creates the group at a broker from which it has never pulled.
            await queue.ask(part, RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, group=group)
            chosen = {LAST_READ: "", OFFSET_CHOSEN: "true"}
            await queue.ask(part, RequestCode.UPDATE_CONSUMER_OFFSET, consumerGroup=group, commitOffset=str(end), **chosen)


async def _commit_older(queue: LogicalQueue, header: UpdateConsumerOffset) -> bytes:
    """Store a commit that belongs to an older part, and set the group's offsets in the later parts to 0.

    The later parts come first, and the leader's own is set at once. So a failure in between leaves no offset that is too high.
    """
    group = header.consumer_group
    parts = queue.parts
    place = place_of(queue.parts, header.commit_offset)

    async def commit(at: int, offset: int, trail: str | None = None) -> None:
        shown = proof(queue.command, trail, parts[at:])
        await queue.ask(parts[at], RequestCode.UPDATE_CONSUMER_OFFSET, consumerGroup=group, commitOffset=str(offset), **shown)

    offset = parts[place].physical(header.commit_offset)
    for later in reversed(range(place + 1 if offset else place, len(parts))):
        if await queue.committed(parts[later], group) > 0:
            await commit(later, 0)
    # The commit names a part's first offset. An offset of 0 does not decide, so store the end of the nearest earlier part that has had
    # messages.
    while place and not offset:
        place -= 1
        offset = await queue.offset(parts[place], RequestCode.GET_MAX_OFFSET)
    await commit(place, offset, header.last_read)
    return encode_response(queue.command, ResponseCode.SUCCESS)
