"""Producer calls that are added as files: `producer.NAME(...)` runs `NAME(sender, ...)` of the module `NAME.py` in this package.

A call is an async function. Modules whose names begin with `_` have no call. A call may use:

* `sender.send(message, code=...)` to send with the producer's rules, and `sender.in_use(key)` to be waited for when the producer closes;
* `sender.instance.feature(State)` for state that all producers of the client share;
* `instance.handle(code, handler)`, in `State.__init__`, to answer a request that brokers send to the client.

A call works through `trmq.aio` and `trmq.sync` as it is. Type checkers know a call when `Producer` declares its signature.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from importlib import import_module
from pkgutil import iter_modules

Call = Callable[..., Awaitable[object]]


def find_calls() -> list[Call]:
    names = [module.name for module in iter_modules(__path__) if not module.name.startswith("_")]
    return [getattr(import_module(f"{__name__}.{name}"), name) for name in names]
