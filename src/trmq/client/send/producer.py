"""`Producer`: the public send calls. One send is one request on a shared connection, and starts no task.

A send returns a `SendResult` when a broker has stored the message. Otherwise it raises `SendFailed`. With `unknown=False` the message is
certainly not stored. With `unknown=True` it may be stored, and `unique_key` finds it. A *cancelled* send may be stored too: a note on
`trio.Cancelled` names the key, and `prepare()` gives the key in advance. `Sender` has the rules of a single send.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Unpack

import trio

from trmq.client.values.messages import LARGER, Body, Message, MessageOptions, Received, SendResult, make_message
from trmq.errors import MessageIllegal, TrmqError
from trmq.message import PRIORITY, RETRY_PREFIX, MessageQueue
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode

from .key_order import KeyTurn
from .oneway import send_oneway
from .outbox import Outbox, PendingSend
from .recall import recall_message
from .request_reply import send_reply, send_request
from .sender import Selector, Sender
from .transaction import Transaction, as_half, begin

MANY = 256
"""The most sends that one `send_many` has in flight."""


class NotYet:
    """A placeholder among the bodies of `send_many`: another thread is still getting the next body from the application.

    The worker that receives it awaits `wait()`, and then asks for the next body again.
    """

    def __init__(self, wait: Callable[[], Awaitable[object]]) -> None:
        self.wait = wait


class Producer:
    """Made by `Client.producer`. Any number of tasks may use it; they share one connection per broker.

    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer(group="shop") as producer:
    ...         async def answer(request):
    ...             await producer.reply(request, request.body.upper())
    ...         await mq.admin.create_topic("echo", queues=1)
    ...         async with trio.open_nursery() as nursery:
    ...             nursery.start_soon(lambda: mq.serve("echo", answer, group="echo", from_where="first"))
    ...             print(producer.group, (await producer.request("echo", b"hello", timeout=30)).body)
    ...             mq.stop()
    >>> trio.run(main)
    shop b'HELLO'

    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
    ...         sent = await producer.send("orders", b"cancel o-17 if it is not paid", delay=1800)
    ...         print(await producer.recall(sent.recall_handle) == sent.message_id)
    >>> trio.run(main)
    True
    """

    def __init__(self, sender: Sender, outbox: Outbox) -> None:
        self._sender = sender
        self._outbox = outbox
        self._instance = sender.instance

    @property
    def group(self) -> str:
        """The producer group's name."""
        return self._sender.group

    def prepare(self, topic: str, body: Body, **options: Unpack[MessageOptions]) -> Message:
        """A checked message whose `unique_key` is known before it is sent; pass it to `send`. Nothing is sent.

        Raises `MessageIllegal` naming what is wrong.
        """
        return make_message(topic, body, self._instance.new_key(), self._instance.body_bytes_max, **options)

    def _message(self, topic: str | Message, body: Body, options: MessageOptions) -> Message:
        """The message of a send call: `topic` itself if it is a prepared `Message`, and otherwise a new one."""
        if not isinstance(topic, Message):
            return make_message(topic, body, self._instance.new_key(), self._instance.body_bytes_max, **options)
        if body != b"" or options:
            raise TypeError("a prepared message is sent as it is: give its body and options to `prepare`")
        return topic

    async def send(
        self,
        topic: str | Message,
        body: Body = b"",
        *,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        timeout: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> SendResult:
        """Send one message and wait for the broker's answer. `options`: see `MessageOptions`.

        `queue` or `selector(queues, message)` chooses the queue. A `sharding_key` always chooses the same queue, until the number of queues
        changes. `timeout`: seconds for all tries. About a thousand sends are in flight to one broker; the others wait in line, and that
        wait does not count. Use `trio.fail_after` to limit the wait too.

        Raises `MessageIllegal` (nothing was sent), `RouteNotFound`, or `SendFailed` with `unknown` and `unique_key`.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         first = await producer.send("orders", b"paid", tag="paid", keys=["o-17"], sharding_key="ann")
        ...         second = await producer.send("orders", b"shipped", sharding_key="ann")
        ...         print(first.queue == second.queue, first.offset, second.offset)
        >>> trio.run(main)
        True 0 1
        """
        message = self._message(topic, body, options)
        if self._outbox.in_use:
            return await self._outbox.send(message, queue, selector, timeout, hurry=False)
        return await self._sender.send(message, timeout=timeout, queue=queue, selector=selector)

    async def enqueue(
        self, topic: str | Message, body: Body = b"", *, queue: MessageQueue | None = None, **options: Unpack[MessageOptions]
    ) -> PendingSend:
        """Put a message into the buffer, and return without waiting for the broker. It waits only while the buffer is full.

        Buffered messages are sent in batches, in order per sharding key. The handle gives the result. `flush` raises every failure, and
        the closing producer raises those that no handle has raised. A cancelled call may have enqueued its message.

        Raises `MessageIllegal`. If `buffer_messages` such failures have piled up, it raises them once, and enqueues nothing.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer(linger=0.005) as producer:
        ...         sends = [await producer.enqueue("orders", b"%d" % n, sharding_key="o-17") for n in range(3)]
        ...         await producer.flush()
        ...         print([(await send.result()).offset for send in sends])
        >>> trio.run(main)
        [0, 1, 2]
        """
        message = self._message(topic, body, options)
        return await self._outbox.enqueue(message, queue)

    async def flush(self) -> None:
        """Send the buffered messages now, and wait until each is stored or has failed. Later messages are not waited for.

        Raises an `ExceptionGroup` if any message that this producer has ever enqueued has failed. So each later `flush` raises too. In
        a producer that is shared or lives long, wait with `PendingSend.result` instead.
        """
        await self._outbox.sent()
        self._outbox.raise_failures()

    async def send_oneway(
        self,
        topic: str | Message,
        body: Body = b"",
        *,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        **options: Unpack[MessageOptions],
    ) -> None:
        """Send one message without waiting for an answer. It may be lost without an error.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("clicks", queues=2)
        ...         await producer.send_oneway("clicks", b"/cart", queue=(await producer.queues("clicks"))[1])
        ...         async with mq.reader("clicks") as reader:
        ...             print([(message.queue.queue_id, message.body) for message in await reader.getmany(timeout=30)])
        >>> trio.run(main)
        [(1, b'/cart')]
        """
        message = self._message(topic, body, options)
        with self._sender.in_use(message.unique_key):
            await send_oneway(self._sender, message, queue, selector)

    async def send_many(self, topic: str, bodies: Iterable[Body | Message], *, timeout: float | None = None) -> list[SendResult]:
        """Send each body as its own message, many at a time. Returns the results in the order of `bodies`.

        `bodies` may be a generator; only a few hundred messages are in memory at once. `timeout` is for each send. Messages with the same
        sharding key are sent one after the other. A failed send does not stop the others. If `bodies` raises, the started sends finish. At
        the end, an `ExceptionGroup` of all failures is raised. Each `SendFailed` has the `unique_key` of its message.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         messages = [producer.prepare("orders", body, sharding_key="o-17") for body in (b"created", b"paid")]
        ...         results = await producer.send_many("orders", messages)
        ...         print([result.offset for result in results], results[1].message_id == messages[1].unique_key)
        >>> trio.run(main)
        [0, 1] True
        """
        check_several(bodies)
        results: dict[int, SendResult] = {}
        failures: dict[Exception, list[int]] = {}  # error -> message numbers; sends that wait for one route share its error
        last_turns: dict[str, trio.Event] = {}

        def following() -> Iterator[tuple[int, Body | Message | NotYet]]:
            """Number the bodies. An error of the application's iterator is recorded as a failure, and ends the bodies."""
            number = 0
            try:
                for body in bodies:
                    yield number, body
                    if not isinstance(body, NotYet):
                        number += 1
            except Exception as error:
                failures[error] = [number]

        numbered = following()

        async def work() -> None:
            """Send one body after the other. All workers take them from the same iterator."""
            for number, body in numbered:
                if isinstance(body, NotYet):
                    await body.wait()
                    continue
                try:
                    message = body if isinstance(body, Message) else self.prepare(topic, body)
                    async with KeyTurn(last_turns, message.sharding_key):
                        if self._outbox.in_use:
                            results[number] = await self._outbox.send(message, None, None, timeout, hurry=True)
                        else:
                            results[number] = await self._sender.send(message, timeout=timeout)
                except (TrmqError, TypeError) as error:
                    failures.setdefault(error, []).append(number)

        async with trio.open_nursery() as nursery:
            for _ in range(MANY):
                nursery.start_soon(work)
        for error, numbers in failures.items():
            error.add_note(f"message {numbers[0]} of send_many" + (f", and {len(numbers) - 1} more" if len(numbers) > 1 else ""))
        if failures:
            count = sum(map(len, failures.values()))
            raise ExceptionGroup(f"{count} of {count + len(results)} sends to topic {topic!r} failed", list(failures))
        return [results[number] for number in range(len(results))]

    async def send_batch(
        self,
        topic: str,
        bodies: Iterable[Body | Message],
        *,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        timeout: float | None = None,
    ) -> SendResult:
        """Store several messages of one topic at consecutive offsets of one queue, with one request. All are stored, or none.

        Give bodies, or prepared messages (for tags, keys, properties) without a delay. `max_message_size` limits the whole batch. It may
        have only one sharding key, unless you choose the queue. With a broker's window, a failover can leave a gap between the offsets.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         result = await producer.send_batch("orders", [b"a", b"b", b"c"])
        ...         print(len(result.message_id.split(",")), result.offset)
        >>> trio.run(main)
        3 0
        """
        check_several(bodies)
        parts = [part if isinstance(part, Message) else self.prepare(topic, part) for part in bodies]
        whole = _pack_batch(topic, parts, self._instance.body_bytes_max, queue_chosen=queue is not None or selector is not None)
        return await self._sender.send(whole, timeout=timeout, queue=queue, selector=selector, code=RequestCode.SEND_BATCH_MESSAGE)

    def transaction(
        self,
        topic: str | Message,
        body: Body = b"",
        *,
        check_after: int | None = None,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        timeout: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> AbstractAsyncContextManager[Transaction]:
        """Send a message that consumers get only if the block's work succeeds. The producer needs a `checker`.

        The block begins when the broker has stored the message, and its end commits. After an exception, a cancellation or a crash, the
        work may be done or not. So the broker asks the checker: first after its transactionTimeOut, or after a longer
        `check_after` (seconds). A delay begins at the commit. Raises the errors of `send`; then the block has not run.

        >>> paid = set()
        >>> async def checker(message):
        ...     return message.message_id in paid
        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer(group="shop", checker=checker) as producer:
        ...         async with producer.transaction("orders", b"paid") as transaction:
        ...             paid.add(transaction.message_id)
        ...         async with mq.consumer("orders", group="billing", from_where="first") as consumer:
        ...             print((await anext(consumer)).body)
        >>> trio.run(main)
        b'paid'
        """
        return begin(self._sender, as_half(self._message(topic, body, options), check_after), queue, selector, timeout)

    async def queues(self, topic: str) -> tuple[MessageQueue, ...]:
        """The queues a send may choose from now. Raises `RouteNotFound`."""
        return (await self._sender.routes.route(topic)).publish

    # The released signatures of the next three methods call the producer `sender`.

    async def request(
        sender,
        topic: str,
        body: Body,
        *,
        timeout: float = 3.0,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        **options: Unpack[MessageOptions],
    ) -> Received:
        """Send a message and return a consumer's first reply. `timeout` is for the whole call, in seconds.

        Raises `RequestTimeout`, or the errors of `send`.
        """
        return await send_request(sender._sender, topic, body, timeout, queue, selector, options)

    async def reply(
        sender, request: Received, body: Body, *, properties: Mapping[str, str] | None = None, timeout: float | None = None
    ) -> bool:
        """Answer a message that was sent with `request`. Returns False if the requester is no longer connected."""
        return await send_reply(sender._sender, request, body, properties, timeout)

    async def recall(sender, sent: SendResult | str, *, timeout: float | None = None) -> str:
        """Cancel a timer message, and return its `message_id`. `sent` is the result of the send, or its `recall_handle`.

        A second recall does no harm. Raises `RemoteRefused` with code 604 if the message is due within a second, or was delivered.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         sent = await producer.send("orders", b"cancel o-17 if it is not paid", delay=1800)
        ...         print(await producer.recall(sent) == sent.message_id)
        >>> trio.run(main)
        True
        """
        return await recall_message(sender._sender, sent, timeout)


def check_several(bodies: object) -> None:
    """Raise `TypeError` if `bodies` is a single body, and not a collection of bodies."""
    if isinstance(bodies, Body):  # each character would become a message
        raise TypeError(f"bodies is one {type(bodies).__name__}: give a list of bodies, or use `send`")


def _check_batch(topic: str, parts: Sequence[Message]) -> None:
    """Raise `MessageIllegal` if these messages cannot be sent as one batch to `topic`."""
    if not parts:
        raise MessageIllegal("a batch needs at least one message")
    if topic.startswith(RETRY_PREFIX):
        raise MessageIllegal("a batch cannot go to a retry topic")
    for part in parts:
        if part.topic != topic:
            raise MessageIllegal(f"the batch is for topic {topic!r} but holds a message for {part.topic!r}; send one batch per topic")
        if f"\x02{PRIORITY}\x01" in part.properties:
            raise MessageIllegal("a broker ignores priorities in a batch; send those messages one by one")
        if part.lite:
            raise MessageIllegal("a batch cannot hold messages of a lite topic; send those one by one")
        if part.delayed:
            raise MessageIllegal("a batch cannot hold delayed messages; send those one by one")


def _pack_batch(topic: str, parts: Sequence[Message], size_max: int, *, queue_chosen: bool) -> Message:
    """Encode the parts as one batch message. Its `unique_key` lists the keys of all parts. Raises `MessageIllegal`."""
    _check_batch(topic, parts)
    sharding_keys = sorted({part.sharding_key for part in parts if part.sharding_key is not None})
    if len(sharding_keys) > 1 and not queue_chosen:
        raise MessageIllegal(
            f"a batch goes to one queue, but sharding keys {sharding_keys[:2]} may belong to different queues: send one batch per key"
        )
    body = encode_batch([(part.flag, part.body, part.properties.encode()) for part in parts])
    if len(body) > size_max:
        raise MessageIllegal(f"the batch takes {len(body)} bytes; at most {size_max} are allowed: split it, or {LARGER}")
    keys = ",".join(part.unique_key for part in parts)
    return Message(topic, body, keys, "WAIT\x01true\x02", sharding_keys[0] if sharding_keys else None)
