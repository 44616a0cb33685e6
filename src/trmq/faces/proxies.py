"""The rules by which an object of the Trio client appears in a face, that is in `trmq.aio` or `trmq.sync`.

* An object is *live* if its class is trmq's and has a public coroutine method, or if it is an async iterator. A live object gets a proxy,
  wherever it comes from: a result, an attribute, an iteration. Other values pass unchanged.
* A coroutine method runs in a Trio task. If its caller is interrupted, it is cancelled, and the messages that it returns are given back.
* Other methods, and properties, run in Trio's thread. `trmq.aio` refuses such a method in any other thread.
* `trmq.sync` draws an iterable argument in the caller's thread, if `feed.SEVERAL` names its parameter.
* An async context manager that a method returns is held by a Trio task.
* A `Delivery` (or a subclass) is acked or nacked in the caller's thread, because its methods never wait. `Decisions` passes that decision
  to Trio's thread.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cache, update_wrapper
from types import GenericAlias
from typing import Any, ParamSpec, TypeVar

from trmq.client import Delivery
from trmq.client.values.delivery import DeliveryOwner

P = ParamSpec("P")
R = TypeVar("R")
Method = Callable[..., Any]


def methods_of(kind: type) -> dict[str, Method]:
    """The public methods of a class, by name. Properties are left out."""
    members = {name: inspect.getattr_static(kind, name) for name in dir(kind) if not name.startswith("_")}
    return {name: member for name, member in members.items() if inspect.isfunction(member)}


@cache
def is_live(kind: type) -> bool:
    """Whether objects of this class need a proxy. The module's docstring has the rule."""
    ours = kind.__module__.startswith("trmq.")
    return hasattr(kind, "__anext__") or (ours and any(map(inspect.iscoroutinefunction, methods_of(kind).values())))


@cache
def is_manager(kind: type) -> bool:
    """Whether objects of this class are async context managers that a Trio task must hold. A `Delivery` needs no task."""
    return hasattr(kind, "__aenter__") and not issubclass(kind, Delivery)


class Proxy:
    """Stands for `_target`, an object of the Trio client."""

    _target: Any
    __class_getitem__ = classmethod(GenericAlias)  # type: ignore[var-annotated]

    def __dir__(self) -> list[str]:
        return sorted({name for name in (*dir(type(self)), *dir(self._target)) if not name.startswith("_")})

    def __repr__(self) -> str:
        return f"<{type(self).__module__}: {self._target!r}>"


def proxy_class(kind: type, base: type, module: str, make: Callable[[str, Method], Method]) -> type:
    """A subclass of `base` with the name, the methods and the docstrings of `kind`. `make(name, method)` makes each method."""
    members: dict[str, Any] = {"__module__": module, "__doc__": kind.__doc__}
    for name, method in methods_of(kind).items():
        if not hasattr(base, name):
            members[name] = update_wrapper(make(name, method), method, updated=())
    return type(kind.__name__, (base,), members)


def arguments_of(model: Callable[P, object]) -> Callable[[Callable[..., R]], Callable[P, R]]:
    """Decorates a function that passes its arguments on to `model`. Type checkers and `help` then show those of `model`."""

    def decorate(function: Any) -> Any:
        function.__signature__ = inspect.signature(model).replace(return_annotation=function.__annotations__["return"])
        return function

    return decorate


class Decisions:
    """Replaces the owner of a `Delivery` that has left Trio, and passes its decision (ack, nack, ...) to the real owner.

    `soon(function, *args)` calls in Trio's thread. `for_acks` may take its place for acks. When the decision arrives there, the message
    gets its real owner back.
    """

    __slots__ = ("_for_acks", "_owner", "_soon")

    def __init__(self, owner: DeliveryOwner, soon: Callable[..., object], for_acks: Callable[..., object] | None = None) -> None:
        self._owner = owner
        self._soon = soon
        self._for_acks = for_acks or soon

    @classmethod
    def take_over(cls, message: Delivery, soon: Callable[..., object]) -> Decisions:
        """Put a `Decisions` in place of the message's owner, unless it has one already."""
        if not isinstance(message.owner, Decisions):
            message.owner = cls(message.owner, soon)
        return message.owner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._owner, name)

    def _arrive(self, decision: Method, message: Delivery, *args: object) -> None:
        message.owner = self._owner
        decision(message, *args)

    def acked(self, message: Delivery) -> None:
        self._for_acks(self._arrive, self._owner.acked, message)

    def nacked(self, message: Delivery, *args: object) -> None:
        self._soon(self._arrive, self._owner.nacked, message, *args)

    def put_back(self, message: Delivery) -> None:
        self._soon(self._arrive, self._owner.put_back, message)

    def abandoned(self, message: Delivery) -> None:
        self._soon(self._arrive, self._owner.abandoned, message)
