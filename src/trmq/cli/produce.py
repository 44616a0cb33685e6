"""`trmq produce`: sends each line of standard input as a message.

A text line is a body. A jsonl line is an object: body (text, or "hex:..." as `consume` prints binary), tag, keys, properties,
delay_level, delay, deliver_at, sharding_key. `consume -o jsonl | produce --jsonl` copies messages.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable
from functools import partial

import trio

from trmq.client import Client, Message, Producer, SendResult, SendStatus
from trmq.client.key_order import KeyOrder, KeyTurn
from trmq.errors import MessageIllegal, SendFailed, TrmqError

from .input_lines import Line, lines, parse
from .options import Format, NameServer
from .output import Output, end_output
from .session import with_client

IN_FLIGHT = 256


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

    Empty lines are skipped. Input with a byte order mark, such as UTF-16, is sent as UTF-8.
    If a send fails, the command stops reading, waits for the sends in flight, and lists the lines that were not sent.

    Example: seq 10 | trmq produce orders --tag test
    Example: echo remind | trmq produce orders --delay 1800
    Example: trmq produce orders --jsonl < messages.jsonl

    Parameters
    ----------
    tag
        Tag of every message, unless a jsonl line has its own.
    key
        Key of every message; may be repeated.
    delay
        Deliver each message after so many seconds. The output then has its recall handle.
    deliver_at
        Deliver each message at this time, such as 2030-01-31T08:00:00+08:00. Without a zone it is local time.
    jsonl
        Lines are JSON objects with body, tag, keys, properties, delay_level, delay, deliver_at, sharding_key, priority.
    quiet
        Print nothing per message.
    """
    sent, given = LineTracker(), Line("", tag, key, delay=delay, deliver_at=deliver_at)

    async def work(mq: Client) -> int | None:
        try:
            async with mq.producer(group=group) as producer:
                sender = LineSender(sent, None if quiet else output, jsonl)
                problem = await sender.send_all(producer, partial(parse, producer, topic, jsonl=jsonl, given=given))
        finally:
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


class LineSender:
    """Sends up to `IN_FLIGHT` lines at a time, in order per sharding key. Prints each result unless `output` is None."""

    def __init__(self, sent: LineTracker, output: Output | None, jsonl: bool = False) -> None:
        self._sent, self._output, self._jsonl = sent, output, jsonl
        self._in_flight = trio.CapacityLimiter(IN_FLIGHT)

    async def send_all(self, producer: Producer, to_message: Callable[[bytes, int], Message]) -> MessageIllegal | None:
        """Send standard input. At an invalid line, finish the earlier sends and return the line's error."""
        sent, order = self._sent, KeyOrder()
        async with trio.open_nursery() as nursery:
            try:
                with sent.reading:
                    async for line in lines():
                        number = sent.last + 1
                        if not (line.strip() if self._jsonl else line):  # no message has an empty body
                            sent.last = number
                            continue
                        message = to_message(line, number)
                        sent.read(number)
                        await self._in_flight.acquire_on_behalf_of(message)
                        nursery.start_soon(self._send, producer, message, number, order.turn(message.sharding_key))
                    sent.whole = True
            except MessageIllegal as error:
                return error
        return None

    async def _send(self, producer: Producer, message: Message, number: int, in_turn: KeyTurn) -> None:
        """Send one message. No send starts after a failure, so the report of sent lines is exact."""
        sent = self._sent
        try:
            async with in_turn:
                if sent.problem is not None:
                    return
                sent.begin(number)
                result = await producer.send(message)
        except TrmqError as error:
            sent.failed(number, error)
            return
        finally:
            self._in_flight.release_on_behalf_of(message)
        sent.arrived(number)
        if self._output is not None:
            print_result(result, self._output, sent)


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
    """Tracks each line by its number. After a failure, the report tells the user where to continue."""

    def __init__(self) -> None:
        self.count = 0
        self.last = 0
        self.whole = False
        """The input was read to its end."""
        self.missing: set[int] = set()
        self.unsure: set[int] = set()
        self.problem: TrmqError | None = None
        self.reading = trio.CancelScope()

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
        """`7 lines were sent to orders; not sent: 8, 10-12 and all after 12; perhaps sent: 9`."""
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
