"""`trmq store tail`: prints the messages that were truncated from a former master's log, to read them or send them again."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from trmq.cli.base.bodies import Bodies
from trmq.cli.base.common import folder_of, when
from trmq.cli.base.options import Format
from trmq.cli.base.output import Output, as_json, show
from trmq.client.values.messages import Received, decode_received
from trmq.common.plain_text import printable
from trmq.errors import ConfigError, CorruptRecord
from trmq.log.base.timer_code import KIND_BITS, timer_code
from trmq.message import (
    DELAY,
    HALF_TOPIC,
    OP_HALF_TOPIC,
    REAL_QID,
    REAL_TOPIC,
    SCHEDULE_TOPIC,
    TIMER_DEL_UNIQKEY,
    TIMER_OUT_MS,
    TIMER_TOPIC,
    MessageQueue,
)
from trmq.real_host import RealDisk
from trmq.wire.tails import PIECE_BYTES, TailReader


def tail_store(file: Path, *, topic: str | None = None, output: Format = Output.table) -> int:
    """Print the messages of a file trmq/tail-<from>-<to>.log. A former master stored them, but the new master did not have them.

    Example: trmq store tail /data/a/store/trmq/tail-40960-43008.log
    Example: trmq store tail TAIL --topic orders -o jsonl | trmq produce orders --jsonl

    Parameters
    ----------
    file
        The file. It is only read.
    topic
        Only this topic's messages.
    """
    path = folder_of(file)
    if not path.is_file():
        raise ConfigError(f"{path} is not a file: give a file trmq/tail-<from>-<to>.log from a data directory")
    bodies = Bodies()
    found = ((message, level) for message, level in undelivered(path) if topic in (None, message.topic) and bodies.readable(message))
    if output is Output.jsonl:
        for message, level in found:
            print(as_json(_fields(message, level)))
    elif output is Output.json:
        show([_fields(message, level) for message, level in found], output)
    else:
        rows = [_row(message) for message, _ in found]
        show(rows, output, empty="no message" if topic is None else f"no message of topic {topic}")
    return bodies.code


def _fields(message: Received, level: str) -> dict[str, Any]:
    """The fields for `trmq produce --jsonl`. A delayed message keeps its delay level, and a timer its time."""
    later: dict[str, Any] = {"delay_level": int(level)} if level.isdigit() else {}
    if code := timer_code(message.properties, message.store_ms):
        later["deliver_at"] = datetime.fromtimestamp((code >> KIND_BITS) / 1000, UTC).isoformat()
    return message.as_dict() | later | {"body": printable(message.body)}


def undelivered(path: Path) -> Iterator[tuple[Received, str]]:
    """Yield the messages of the file that can be sent again, each with the delay level that it still has to wait for, or "".

    A delayed message or a timer gets its real topic, and is skipped if the file also holds its delivered copy. A delivered copy has DELAY
    too, but has waited already. Half messages, op records, recalls and recalled timers are skipped.
    """
    last = {_identity(message): number for number, message in enumerate(messages_of(path))}
    recalled = {_recalled_by(message) for message in messages_of(path) if TIMER_DEL_UNIQKEY in message.properties}
    for number, message in enumerate(messages_of(path)):
        if message.queue.topic in (HALF_TOPIC, OP_HALF_TOPIC):  # sending a half message again would commit it
            continue
        if message.queue.topic == TIMER_TOPIC:
            out_ms = message.properties.get(TIMER_OUT_MS)
            is_timer = out_ms is not None and TIMER_DEL_UNIQKEY not in message.properties
            if not is_timer or (message.message_id, out_ms) in recalled:
                continue
        level = message.properties.get(DELAY, "") if message.queue.topic == SCHEDULE_TOPIC else ""
        if message.queue.topic in (SCHEDULE_TOPIC, TIMER_TOPIC):
            queue = message.properties.get(REAL_QID, "")
            message.queue = MessageQueue(message.properties.get(REAL_TOPIC, ""), "", int(queue) if queue.isdigit() else 0)
            # A later record has this message in its real topic: the broker has delivered it, and that copy is yielded instead.
            if last.get(_identity(message), -1) > number:
                continue
        yield message, level


def _recalled_by(recall: Received) -> tuple[str, str | None]:
    """The unique key and the TIMER_OUT_MS of the timer that a recall cancels. The recall's own unique key may be another one."""
    topic = recall.properties.get(REAL_TOPIC)
    return recall.properties[TIMER_DEL_UNIQKEY].removeprefix(f"{topic}+"), recall.properties.get(TIMER_OUT_MS)


def _identity(message: Received) -> tuple[str, str, int, int]:
    """Identifies one delivery. The message id is not enough: retries and repeated sends share it."""
    return message.queue.topic, message.message_id, message.reconsume_times, message.born_ms


def messages_of(path: Path) -> Iterator[Received]:
    """The records of the file in order, without the padding at the end of a segment. Raises `CorruptRecord`."""
    file = RealDisk(path.parent).open_read(path.name)
    reader = TailReader()
    try:
        for at in range(0, file.size, PIECE_BYTES):
            for record, _ in reader.feed(bytes(file.read_at(at, PIECE_BYTES))):
                yield from decode_received(record, "", Received)
        reader.finish()
    except CorruptRecord as error:
        raise CorruptRecord(f"{path} at byte {reader.position}: {error}: is this a file trmq/tail-<from>-<to>.log?") from None
    finally:
        file.close()


def _row(message: Received) -> dict[str, Any]:
    return {
        "topic": message.topic,
        "queue": message.queue.queue_id,
        "offset": message.offset,
        "stored": when(message.store_ms),
        "unique_key": message.message_id,
        "body": printable(message.body)[:60],
    }
