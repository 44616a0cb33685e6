"""trmq: Apache RocketMQ high availability in Python. This is the client for Trio; see also `trmq.aio` (asyncio) and `trmq.sync`.

    async with trmq.connect("127.0.0.1:9876") as mq, mq.producer(group="shop") as producer:
        await producer.send("orders", b"...", tag="paid", keys=["o-17"])

Names are loaded when they are first used, so that importing the package costs nothing. The package has a pytest plugin, but no
tests (PYTEST_DONT_REWRITE).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from . import aio as aio
    from . import sync as sync
    from . import testing as testing
    from .client import (
        Client,
        Consumer,
        DeadLetter,
        DeadLetters,
        Delivery,
        FromWhere,
        Health,
        LiteConsumer,
        Message,
        PendingSend,
        Producer,
        Reader,
        Received,
        SendResult,
        SendStatus,
        SimpleConsumer,
        Sql,
        Topic,
        Transaction,
    )
    from .credentials import Credentials
    from .entry import connect
    from .errors import ConfigError, ConnectionLost, MessageIllegal, RemoteRefused, RequestTimeout, RouteNotFound, SendFailed, TrmqError
    from .message import MessageQueue
    from .structuring import make_converter
    from .tls import Tls

__all__ = [
    "Client",
    "ConfigError",
    "ConnectionLost",
    "Consumer",
    "Credentials",
    "DeadLetter",
    "DeadLetters",
    "Delivery",
    "FromWhere",
    "Health",
    "LiteConsumer",
    "Message",
    "MessageIllegal",
    "MessageQueue",
    "PendingSend",
    "Producer",
    "Reader",
    "Received",
    "RemoteRefused",
    "RequestTimeout",
    "RouteNotFound",
    "SendFailed",
    "SendResult",
    "SendStatus",
    "SimpleConsumer",
    "Sql",
    "Tls",
    "Topic",
    "Transaction",
    "TrmqError",
    "connect",
    "make_converter",
]

_HOME = {
    **dict.fromkeys(
        ("ConfigError", "ConnectionLost", "MessageIllegal", "RemoteRefused", "RequestTimeout", "RouteNotFound", "SendFailed", "TrmqError"),
        "errors",
    ),
    "Credentials": "credentials",
    "MessageQueue": "message",
    "Tls": "tls",
    "connect": "entry",
    "make_converter": "structuring",
}
"""The modules of the names that are not in `client`."""


def __getattr__(name: str) -> Any:
    """Import a public name at its first use."""
    from importlib import import_module

    if name in ("aio", "sync", "testing"):
        return import_module(f".{name}", __name__)
    if name not in __all__:
        raise AttributeError(f"module 'trmq' has no attribute {name!r}")
    home = _HOME.get(name, "client")
    value = globals()[name] = getattr(import_module(f".{home}", __name__), name)
    return value


def __dir__() -> list[str]:
    return __all__
