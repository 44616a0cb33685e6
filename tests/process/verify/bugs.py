"""Seeded bugs that `trmq verify` must notice from outside.

Each acts early in a queue, because a busy machine may send only a few messages, and then repeats at a fixed interval.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from support.seeded import Patch, bug
from trmq.broker.serving.handlers.consume import pull
from trmq.log import PullStatus
from trmq.log.store import Store
from trmq.wire import command as wire_command

EVERY = 20


def on_append(patch: Patch, change: Callable[[Any, Any, tuple[Any, ...]], Any]) -> None:
    """Call `change(append, store, arguments)` instead of every n-th append of a message to a run's topic."""
    original = Store.append
    count = 0

    def append(self: Store, topic: str, *rest: Any, **named: Any) -> Any:
        nonlocal count
        if topic.startswith("verify_"):
            count += 1
            if count % EVERY == 0:
                return change(partial(original, **named), self, (topic, *rest))
        return original(self, topic, *rest, **named)

    patch.setattr(Store, "append", append)


@bug("P-LOSS-1")
def loses(patch: Patch) -> None:
    """A message is acknowledged, but stored where no consumer reads it."""
    on_append(patch, lambda append, store, args: append(store, "elsewhere", *args[1:]))


@bug("P-DUP-1")
def stores_twice(patch: Patch) -> None:
    def twice(append: Any, store: Any, args: tuple[Any, ...]) -> Any:
        append(store, *args)
        return append(store, *args)

    on_append(patch, twice)


@bug("P-HIS-2")
def names_another_offset(patch: Patch) -> None:
    original = wire_command.send_ok

    def send_ok(request: Any, code: int, msg_id: str, queue_id: int, queue_offset: int, *rest: Any, **more: Any) -> bytes:
        return original(request, code, msg_id, queue_id, queue_offset + (queue_offset % EVERY == 2), *rest, **more)

    patch.setattr(wire_command, "send_ok", send_ok)


@bug("P-HIS-3")
def alters_bodies(patch: Patch) -> None:
    on_append(patch, lambda append, store, args: append(store, *args[:2], bytes(args[2])[:-1] + b"?", *args[3:]))


@bug("P-HIS-6")
def skips_offsets(patch: Patch) -> None:
    """Each pull returns one message, and every third message is replaced by the next one."""
    original = pull.read

    def read(opened: Any, header: Any, subscription: Any, offset: int) -> Any:
        if not header.topic.startswith("verify_"):
            return original(opened, header, subscription, offset)
        one = msgspec.structs.replace(header, max_msg_nums=1)
        found = original(opened, one, subscription, offset)
        skip = offset % 3 == 1 and found.status is PullStatus.FOUND
        return original(opened, one, subscription, offset + 1) if skip else found

    patch.setattr(pull, "read", read)


@bug("P-HIS-8")
def withholds_from_groups(patch: Patch) -> None:
    """A tool reads everything; consumer groups are told that one queue is empty."""
    original = pull.read

    def read(opened: Any, header: Any, subscription: Any, offset: int) -> Any:
        found = original(opened, header, subscription, offset)
        if header.consumer_group.startswith("verify_") and header.queue_id == 1 and not header.topic.startswith("%"):
            return replace(found, status=PullStatus.OFFSET_OVERFLOW_ONE, next_offset=offset, slices=[], size=0, count=0, last_phy=-1)
        return found

    patch.setattr(pull, "read", read)
