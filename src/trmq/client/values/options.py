"""A consumer's settings, and the checks for them."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Any, TypedDict

import attrs

from trmq.common.key_window import KEYS_MAX
from trmq.errors import ConfigError
from trmq.message import DLQ_PREFIX, RETRY_PREFIX, MessageQueue
from trmq.wire.names import check_group, check_topic

from .delivery import Delivery
from .filters import Subscription, subscribe
from .process_queue import CacheLimits

logger = logging.getLogger("trmq.client")

QueueCallback = Callable[[Any, tuple[MessageQueue, ...]], object]
"""Called with the consumer and some of its queues. The consumer's class depends on the API: `trmq`, `trmq.aio` or `trmq.sync`."""
CALLBACKS = ("on_assigned", "on_revoked", "on_lost")
CALLBACK_TIMEOUT = 30.0
DUPLICATE_WINDOW_S = 600.0
EARLIEST_MS = 100_000_000_000
"""A smaller positive time is taken for a mistake. In ms it is a time in 1973. Read as seconds, it is in the year 5138."""


class NotGiven(int):
    """The default of an option, if it matters whether the program has given the same number."""


PREFETCH_BYTES = NotGiven(CacheLimits().bytes_max)


class FromWhere(Enum):
    """Where a group without an offset starts. Even with LAST, the broker may start it at the beginning of a young queue."""

    LAST = "CONSUME_FROM_LAST_OFFSET"
    FIRST = "CONSUME_FROM_FIRST_OFFSET"
    TIMESTAMP = "CONSUME_FROM_TIMESTAMP"


def start_of(where: FromWhere | str, from_ms: float | None) -> FromWhere:
    """Accepts a `FromWhere` or its name. Raises `ConfigError` for other values, or if only one of TIMESTAMP and `from_ms` is given."""
    names = {each.name.lower(): each for each in FromWhere}
    found = names.get(where.lower()) if isinstance(where, str) else where
    if not isinstance(found, FromWhere):
        raise ConfigError(f"from_where={where!r}: give {', '.join(map(repr, names))}")
    if (found is FromWhere.TIMESTAMP) != (from_ms is not None):
        raise ConfigError("from_ms and from_where=FromWhere.TIMESTAMP go together: give both or neither")
    return found


def whole_ms(name: str, ms: float) -> int:
    """Cut a time to whole milliseconds. Raises `ConfigError` for a time in seconds, which would lie before all messages."""
    if 0 < ms < EARLIEST_MS:
        raise ConfigError(f"{name}={ms} looks like seconds: give milliseconds since 1970, like time.time() * 1000")
    return -1 if ms == -1 else max(0, int(ms))  # -1 means "the end", and brokers read every negative time that way


class ConsumerSettings(TypedDict, total=False):
    """The keyword arguments of `Client.consumer`, for `Client.serve`."""

    filter: str
    orderly: bool
    broadcasting: bool
    from_where: FromWhere | str
    from_ms: float | None
    strategy: str
    pull_batch: int
    prefetch_messages: int
    prefetch_bytes: int
    max_reconsume_times: int | None
    raise_errors: bool
    duplicate_window: int
    duplicate_window_s: float
    drain_timeout: float | None
    on_assigned: QueueCallback | None
    on_revoked: QueueCallback | None
    on_lost: QueueCallback | None
    callback_timeout: float


@attrs.frozen(kw_only=True)
class ConsumerOptions:
    """The settings of one consumer. See `Client.consumer` for the meaning of each."""

    group: str
    subscriptions: tuple[Subscription, ...]
    orderly: bool = False
    broadcasting: bool = False
    from_where: FromWhere = FromWhere.LAST
    from_ms: int = 0
    pull_batch: int = 32
    limits: CacheLimits = attrs.field(factory=CacheLimits)
    has_own_limits: bool = False
    """Only `limits` applies, and not the client's `MemoryBudget`."""
    max_reconsume_times: int | None = None
    """Deliveries after the first before a message becomes a dead letter. None: the broker goes by the group's setting."""
    raise_errors: bool = False
    duplicate_window: int = 0
    duplicate_window_s: float = DUPLICATE_WINDOW_S
    commit_interval: float = 5.0
    drain_timeout: float = 5.0
    decode: Callable[[bytes], object] | None = None
    delivery_class: type[Delivery] = Delivery
    on_assigned: QueueCallback | None = None
    on_revoked: QueueCallback | None = None
    on_lost: QueueCallback | None = None
    callback_timeout: float = CALLBACK_TIMEOUT

    @property
    def has_callbacks(self) -> bool:
        return self.on_assigned is not None or self.on_revoked is not None or self.on_lost is not None

    @property
    def retry_topic(self) -> str:
        return RETRY_PREFIX + self.group

    def after_failure(self, times: int) -> str:
        """Log text: the next step for a message that fails after `times` redeliveries."""
        limit = self.max_reconsume_times
        dead = f"a dead letter, in {DLQ_PREFIX}{self.group}"
        if self.broadcasting:
            return "a broadcast message is not retried"
        if limit is not None:
            return f"that was its last try: it is {dead}" if times >= limit else "it is delivered again later"
        if self.orderly:
            return "it is delivered again later, unless the group limits its retries and that was the last try"
        return f"it is delivered again later, or after the group's last try (retryMaxTimes) it is {dead}"


def subscriptions_of(topic: str | Sequence[str] | Mapping[str, str], expression: str, version: int) -> tuple[Subscription, ...]:
    """One subscription for each topic. Raises `ConfigError`. `topic`: a name, several names, or a mapping of name to its own filter."""
    wanted = {topic: expression} if isinstance(topic, str) else topic if isinstance(topic, Mapping) else dict.fromkeys(topic, expression)
    if isinstance(topic, Mapping) and expression != "*":
        logger.warning(
            "filter=%r has no effect, because each topic has its own filter in the mapping that was given as the topic", expression
        )
    if not wanted:
        raise ConfigError("a consumer needs at least one topic")
    for name in wanted:
        if (problem := check_topic(name)) is not None:
            raise ConfigError(problem)
    return tuple(subscribe(name, text, version) for name, text in wanted.items())


def check_group_name(group: str) -> None:
    """Raises `ConfigError` when a broker would refuse the name."""
    if (problem := check_group(group)) is not None:
        raise ConfigError(problem)


def check_callback(name: str, callback: object) -> None:
    """Raises `ConfigError` if a call of `callback` would not run it."""
    if not callable(callback) or inspect.isgeneratorfunction(callback) or inspect.isasyncgenfunction(callback):
        raise ConfigError(f"{name}={callback!r}: give a function of (consumer, queues), without 'yield'")


def check(options: ConsumerOptions) -> ConsumerOptions:
    """Return the options if they are valid. Raises `ConfigError` naming the setting that cannot work."""
    check_group_name(options.group)
    if options.orderly and options.broadcasting:
        raise ConfigError("orderly and broadcasting exclude each other: without a queue lock there is no order to keep")
    if not 1 <= options.pull_batch <= 1024:
        raise ConfigError(f"pull_batch={options.pull_batch}: must be between 1 and 1024")
    if options.limits.messages_max < 1 or options.limits.bytes_max < 1:
        raise ConfigError("prefetch_messages and prefetch_bytes must be at least 1")
    if options.max_reconsume_times is not None and options.max_reconsume_times < 0:
        raise ConfigError(f"max_reconsume_times={options.max_reconsume_times}: must be 0 or more, or None for the default")
    if not 0 <= options.duplicate_window <= KEYS_MAX:
        raise ConfigError(f"duplicate_window={options.duplicate_window}: must be between 0 (off) and {KEYS_MAX} messages")
    if not options.duplicate_window_s > 0:
        raise ConfigError(f"duplicate_window_s={options.duplicate_window_s}: must be more than 0 seconds")
    if not options.callback_timeout > 0:
        raise ConfigError(f"callback_timeout={options.callback_timeout}: must be more than 0 seconds")
    for name in CALLBACKS:
        if (callback := getattr(options, name)) is not None:
            check_callback(name, callback)
    return options
