"""`trmq produce`: sends each line of standard input as a message.

A text line is a body. A jsonl line is an object: body (text, or "hex:..." as `consume` prints binary), tag, keys, properties,
delay_level, delay, deliver_at, sharding_key. `consume -o jsonl | produce --jsonl` copies messages.
"""

from __future__ import annotations

import json
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count

import trio

from trmq.cli.base.options import Format, NameServer
from trmq.cli.base.output import Output, end_output
from trmq.cli.base.progress import hide_progress, note_progress
from trmq.cli.base.session import with_client
from trmq.cli.base.status_line import is_terminal
from trmq.client import Client, Message, Producer, SendResult, SendStatus
from trmq.client.send.outbox import PendingSend
from trmq.errors import MessageIllegal, SendFailed, TrmqError
from trmq.message import MessageQueue

from .input_lines import Line, lines, parse

IN_FLIGHT = 256
"""How many parsed lines may wait for the next round of `LineSender`."""
AVOID_S = 30.0
"""How long a broker gets no lines after it has failed."""
Numbered = tuple[int, Message]
"""A message with the number of its input line, counted from 1."""


def produce(
    topic: str,
    *,
    tag: str | None = None,
    key: list[str] | None = None,
    delay: float | None = None,
    deliver_at: str | None = None,
    group: str = "trmq_produce",
    jsonl: bool = False,
    quiet: bool = False,
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """Send each line of standard input as a message, and print its id, broker, queue and offset.

    Each queue stores its lines in the order of the input, except for a line without a sharding key that needs a second try.
    Empty lines are skipped. Input with a byte order mark, such as UTF-16, is sent as UTF-8.
    If a rate limit applies, the command slows down.
    If a send fails, the command stops reading, waits for the sends in flight, and lists the lines that were not sent.

    Example: seq 10 | trmq produce orders --tag test
    Example: echo remind | trmq produce orders --delay 1800
    Example: trmq produce orders --jsonl < messages.jsonl

    Parameters
    ----------
    tag
        Tag of every message, unless a jsonl line has its own.
    key
        Message key of every message; may be repeated.
    delay
        Deliver each message after this many seconds. The output then has its recall handle.
    deliver_at
        Deliver each message at this time, such as 2030-01-31T08:00:00+08:00. Without a zone it is local time.
    jsonl
        Lines are JSON objects with body, tag, keys, properties, delay_level, delay, deliver_at, sharding_key, priority.
    quiet
        Print nothing per message.
    """
    sent = LineTracker()
    given = Line("", tag, key, delay=delay, deliver_at=deliver_at)

    async def work(mq: Client) -> int | None:
        if is_terminal(sys.stdin):  # the user types the messages
            hide_progress()
        logging.getLogger("trmq.client").addFilter(_not_of_outbox)
        try:
            async with mq.producer(group=group) as producer:
                sender = LineSender(producer, sent, None if quiet else output, jsonl)
                problem = await sender.send_all(partial(parse, producer, topic, jsonl=jsonl, given=given))
        finally:
            logging.getLogger("trmq.client").removeFilter(_not_of_outbox)
            if sent.problem is None and (sent.missing or sent.unsure):  # Ctrl-C
                print(f"trmq: {sent.report(topic)}", file=sys.stderr)
        if not quiet and output is Output.table and (sent.count or problem is None) and sent.problem is None:
            print(f"{sent.count} messages sent to {topic}", file=sys.stderr)
        if sent.problem is not None:
            sent.problem.args = (f"{sent.problem}; {sent.report(topic)}",)  # one message, with the exit code of the error
            raise sent.problem
        if problem is not None:
            raise problem
        return None

    return with_client(work, namesrv)


def _not_of_outbox(record: logging.LogRecord) -> bool:
    """A log filter that drops the warnings of the producer's outbox.

    The outbox warns of outcomes that a program may never look at. This command reports each one itself.
    """
    return record.module != "outbox"


class LineSender:
    """Sends the lines in rounds, so that each queue stores them in the order of the input. Prints each result unless `output` is None.

    A round enqueues the lines that are waiting, and then waits for all their results. It has at most one line for each sharding key. So no
    line overtakes a failed one with its key.
    """

    def __init__(self, producer: Producer, sent: LineTracker, output: Output | None, jsonl: bool = False) -> None:
        self._producer = producer
        self._sent = sent
        self._output = output
        self._jsonl = jsonl
        self._avoid_until: dict[str, float] = {}
        """For each broker group at which a send has failed: until when it gets no lines without a sharding key, on Trio's clock."""
        self._last: MessageQueue | None = None
        """The queue of the latest line without a sharding key. The producer chooses the first, and the others follow in turn."""

    async def send_all(self, to_message: Callable[[bytes, int], Message]) -> MessageIllegal | None:
        """Send standard input. At an invalid line, finish the earlier sends and return the line's error."""
        sent = self._sent
        reader, waiting = trio.open_memory_channel[Numbered](IN_FLIGHT)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_rounds, waiting)
            try:
                with reader, sent.reading:
                    async for line in lines():
                        number = sent.last + 1
                        if not (line.strip() if self._jsonl else line):  # no message has an empty body
                            sent.last = number
                            continue
                        message = to_message(line, number)
                        sent.read(number)
                        await _put(reader, (number, message))
                    sent.whole = True
            except MessageIllegal as error:
                return error
        return None

    async def _send_rounds(self, waiting: trio.MemoryReceiveChannel[Numbered]) -> None:
        """Send round after round, until the input ends or a send fails. No round starts after a failure, so the report is exact."""
        ready: deque[Numbered] = deque()
        while self._sent.problem is None and (ready or await _take(waiting, ready)):
            queues = await self._queues(ready[0][1].topic)
            keys = set[str | None]()
            begun = list[tuple[int, Message, MessageQueue | None, PendingSend]]()
            turn = count(queues.index(self._last) + 1 if self._last in queues else 0)
            # The round ends before the second line with the same sharding key. Without known queues, it ends after one line.
            while ready and (queues or not begun) and ((key := ready[0][1].sharding_key) is None or key not in keys):
                number, message = ready.popleft()
                keys.add(key)
                queue = queues[next(turn) % len(queues)] if queues and key is None else None
                self._sent.begin(number)
                begun.append((number, message, queue, await self._producer.enqueue(message, queue=queue)))
            for number, message, queue, pending in begun:
                try:
                    result = await self._result(message, queue, pending)
                except TrmqError as error:
                    self._sent.failed(number, error)
                    continue
                self._sent.arrived(number)
                if message.sharding_key is None:
                    self._last = result.queue
                if self._output is not None:
                    print_result(result, self._output, self._sent)
            note_progress(f"{self._sent.count:,} messages sent")

    async def _queues(self, topic: str) -> Sequence[MessageQueue]:
        """The queues for the next round. Those of a broker that has lately failed are left out, unless no others remain.

        The result is empty until a broker has stored the first line, and if there is no route. The round then has one line, whose send
        looks for the route and reports what is wrong.
        """
        with suppress(TrmqError):
            queues = await self._producer.queues(topic) if self._sent.count else ()
            now = trio.current_time()
            return [queue for queue in queues if self._avoid_until.get(queue.broker_name, now) <= now] or queues
        return ()

    async def _result(self, message: Message, queue: MessageQueue | None, pending: PendingSend) -> SendResult:
        """Wait for the result of a line's send. If it has failed at the chosen `queue`, send the line again.

        A send to a fixed queue has one try. After it, a line gets the usual tries at any queue, behind the later lines of this round.
        """
        try:
            return await pending.result()
        except SendFailed as first:
            if queue is None or self._sent.problem is not None:
                raise
            self._avoid_until[queue.broker_name] = trio.current_time() + AVOID_S
            try:
                result = await (await self._producer.enqueue(message)).result()
            except TrmqError as second:
                # If the first try may have been stored, the line must be reported as "perhaps sent", whatever the second error says.
                raise (first if first.unknown else second) from None
            self._avoid_until.pop(result.queue.broker_name, None)
            return result


async def _put(channel: trio.MemorySendChannel[Numbered], line: Numbered) -> None:
    """Put a line into the channel. This yields to other tasks only when the channel is full, so that a round gets many lines."""
    try:
        channel.send_nowait(line)
    except trio.WouldBlock:
        await channel.send(line)


async def _take(channel: trio.MemoryReceiveChannel[Numbered], ready: deque[Numbered]) -> bool:
    """Wait for a line, and take all that are waiting. False at the end of the input."""
    with suppress(trio.EndOfChannel, trio.WouldBlock):
        ready.append(await channel.receive())
        while True:
            ready.append(channel.receive_nowait())
    return bool(ready)


def print_result(result: SendResult, output: Output, sent: LineTracker) -> None:
    """Print a message's id, broker, queue and offset."""
    queue = result.queue
    place = {"message_id": result.message_id, "broker": queue.broker_name, "queue": queue.queue_id, "offset": result.offset}
    if result.status is not SendStatus.SEND_OK:
        place["status"] = result.status.name
    if result.recall_handle is not None:
        place["recall_handle"] = result.recall_handle
    try:
        print(json.dumps(place) if output is not Output.table else " ".join(map(str, place.values())), flush=True)
    except BrokenPipeError:  # this is an error if lines are still unsent
        end_output()
        if sent.missing or not sent.whole:
            sent.stop(TrmqError("standard output was closed (use --quiet to print nothing)"))


class LineTracker:
    """Tracks each line by its number. After a failure, the report tells the user where to continue.

    A line is `missing` after `read`, `unsure` after `begin`, and in neither set after `arrived`. A definite failure makes it `missing`
    again. No line is in both sets.
    """

    def __init__(self) -> None:
        self.count = 0
        """The number of lines that a broker has stored."""
        self.last = 0
        """The number of the last line that was taken from the input, also if it was empty."""
        self.whole = False
        """The input was read to its end."""
        self.missing: set[int] = set()
        self.unsure: set[int] = set()
        self.problem: TrmqError | None = None
        """The error that ends the command: the first one, unless a send has an unknown outcome."""
        self.reading = trio.CancelScope()
        """The scope in which the input is read. `stop` cancels it."""

    def read(self, number: int) -> None:
        self.last = number
        self.missing.add(number)

    def begin(self, number: int) -> None:
        self.missing.remove(number)
        self.unsure.add(number)

    def arrived(self, number: int) -> None:
        self.unsure.remove(number)
        self.count += 1

    def failed(self, number: int, error: TrmqError) -> None:
        """Note a failed send, and stop reading. The line stays `unsure` if a broker may have stored it."""
        unknown = isinstance(error, SendFailed) and error.unknown
        if not unknown:
            self.unsure.remove(number)
            self.missing.add(number)
        else:  # an unknown outcome decides the exit code
            self.problem = error
        self.stop(error)

    def stop(self, error: TrmqError) -> None:
        self.problem = self.problem or error
        self.reading.cancel()

    def report(self, topic: str) -> str:
        """Say which lines were sent: `7 lines were sent to orders; not sent: 8, 10-12 and all after 12; perhaps sent: 9`."""
        missing = [text for text in (spans(self.missing), "" if self.whole else f"all after {self.last}") if text]
        said = [f"{self.count} lines were sent to {topic}"]
        if missing:
            said.append(f"not sent: {' and '.join(missing)}")
        if self.unsure:
            said.append(f"perhaps sent: {spans(self.unsure)}")
        return "; ".join(said)


def spans(numbers: Iterable[int]) -> str:
    """`1, 3-5` for 1, 3, 4, 5."""
    found: list[list[int]] = []
    for number in sorted(numbers):
        if found and found[-1][1] == number - 1:
            found[-1][1] = number
        else:
            found.append([number, number])
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in found)
