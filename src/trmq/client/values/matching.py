"""Applies a filter in this process, for tools that must work with any broker's settings."""

from __future__ import annotations

from collections.abc import Callable

from trmq.common.message_filter import SQL92
from trmq.sql92 import read_selector

from .filters import subscribe
from .messages import Received


def matcher(expression: str) -> Callable[[Received], bool]:
    """Return a function that tells whether a message passes the filter. `expression` has tags, or is an `Sql`. Raises `ConfigError`."""
    subscription = subscribe("", expression, 0)
    if subscription.kind == SQL92:
        value = read_selector(expression).value
        return lambda message: value(message.properties) is True
    return lambda message: not subscription.tags or message.tag in subscription.tags
