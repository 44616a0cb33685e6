"""The proxies of `trmq.sync`: each method blocks until Trio's thread has done it."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import cache, partial
from typing import Any, Self

from trmq.client import Delivery, Received
from trmq.client.delivery import OPEN
from trmq.client.serving import NotRun, has_yield, refuse_generator
from trmq.errors import ConfigError

from .calls import Block, Closed, at_once, is_settled, until_closed
from .feed import SEVERAL, Feed, drawn, is_lazy
from .proxies import Decisions, Method, Proxy, is_live, is_manager, proxy_class
from .trio_thread import FORKED, TrioThread


class Blocking(Proxy):
    def __init__(self, thread: TrioThread, target: Any, block: Block | None = None) -> None:
        self._thread, self._target, self._block = thread, target, block
        self._in_use = thread.in_use()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not (hasattr(type(self._target), name) or hasattr(self._target, name)):
            raise AttributeError(f"{type(self).__name__!r} has no public attribute {name!r}")
        value = self._thread.plain(partial(getattr, self._target, name))
        if inspect.ismethod(value) or isinstance(value, partial):
            return partial(_method(name, value), self)
        found = wrap(self._thread, value)
        if isinstance(found, Blocking) and not hasattr(type(self._target), name):
            setattr(self, name, found)  # a part, such as `admin`
        return found


class Opened(Blocking):
    """What a context manager gave. It is open already, like a file: `with` only closes it."""

    def __enter__(self) -> Self:
        if self._block is not None:
            self._thread.loose.pop(self._block, None)
        return self

    def __exit__(self, *error: object) -> None:
        if self._block is not None:
            self._block.body_failed = any(each is not None for each in error)
        self.close()

    def close(self) -> None:
        """Finish what has begun, and close. A second call does nothing, and so does a call in a forked child."""
        if self._block is not None:
            self._thread.release(self._block)


class Iterated(Opened):
    def __iter__(self) -> Self:
        self._target.__aiter__()  # raises if it is closed
        return self

    def __next__(self) -> Any:
        try:
            return wrap(self._thread, self._thread.run(self._target.__anext__, self._target))
        except (StopAsyncIteration, Closed):
            raise StopIteration from None


class BlockingDelivery(Proxy, Received):
    """A delivery. Its methods run in the caller's thread and do not wait for Trio's."""

    def __init__(self, thread: TrioThread, target: Delivery) -> None:
        self._thread, self._target, self._in_use = thread, target, thread.in_use()
        Decisions.take_over(target, thread.soon)

    def __getattr__(self, name: str) -> Any:
        if name == "_target":
            raise AttributeError(name)
        return getattr(self._target, name)

    def __enter__(self) -> Self:
        at_once(self._target.__aenter__())
        return self

    def __exit__(self, *error: object) -> bool:
        return not self._thread.inherited and bool(self._decide(partial(self._target.__aexit__, *error)))

    def _decide(self, decision: Method) -> Any:
        if self._thread.inherited:
            raise ConfigError(FORKED)
        try:
            return at_once(decision())
        except (KeyboardInterrupt, SystemExit):
            self._thread.soon(_decide_again, self._target, decision)
            raise


def _decide_again(message: Delivery, decision: Method) -> None:
    """A signal came while a decision was made. If that has not arrived in Trio's thread, make it here."""
    if isinstance(message.owner, Decisions):
        message.state = OPEN
        try:
            at_once(decision())
        except ValueError:  # a wrong argument; the caller got the signal's error in place of this one
            pass


def _decision(name: str, method: Method) -> Method:
    def decide(self: BlockingDelivery, *args: Any, **options: Any) -> Any:
        call = partial(getattr(self._target, name), *args, **options)
        return self._decide(call) if inspect.iscoroutinefunction(method) else call()

    return decide


def _method(name: str, method: Method) -> Method:
    waits, signature = inspect.iscoroutinefunction(method), inspect.signature(method)
    takes_handler = "handler" in signature.parameters
    positional = [each for each, it in signature.parameters.items() if it.kind is it.POSITIONAL_OR_KEYWORD and each != "self"]
    several_at = {at for at, each in enumerate(positional) if each in SEVERAL}

    def call(self: Blocking, *args: Any, **options: Any) -> Any:
        thread, target = self._thread, self._target
        function = getattr(target, name)
        if name == "send_many" and is_lazy((bound := inspect.signature(function).bind(*args, **options)).arguments["bodies"]):
            bodies = bound.arguments["bodies"]
            return Feed(thread).send(partial(_with_bodies, function, bound), bodies)
        args = tuple(drawn(arg) if at in several_at else _unwrap(arg) for at, arg in enumerate(args))
        for each in SEVERAL.intersection(options):
            options[each] = drawn(options[each])
        if takes_handler:
            bound = inspect.signature(function).bind(*args, **options)
            bound.arguments["handler"] = _in_threads(thread, bound.arguments["handler"])
            with until_closed():
                return thread.run(partial(function, *bound.args, **bound.kwargs))
            return None
        begin = partial(function, *args, **options)
        try:
            return wrap(thread, thread.run(begin, target) if waits else thread.plain(begin))
        except Closed:
            if not is_settled(target):
                raise
        return at_once(begin())

    return call


def _with_bodies(function: Method, bound: inspect.BoundArguments, bodies: object) -> Any:
    bound.arguments["bodies"] = bodies
    return function(*bound.args, **bound.kwargs)


def _unwrap(value: object) -> object:
    return value._target if isinstance(value, Proxy) else value


def _in_threads(thread: TrioThread, handler: Callable[..., object]) -> Callable[..., Awaitable[object]]:
    name = getattr(handler, "__name__", repr(handler))
    problem = f"handler {name} must be a plain function: write 'def', or serve an 'async def' with trmq.aio"
    if not callable(handler) or inspect.iscoroutinefunction(handler):
        raise ConfigError(problem)
    refuse_generator(handler)

    async def handle(*args: object) -> object:
        result = await thread.in_thread(partial(handler, *[wrap(thread, arg) for arg in args]))
        if inspect.iscoroutine(result):  # it has done nothing, so the message must not be acked
            result.close()
            return NotRun(ConfigError(problem))
        return NotRun(has_yield(handler)) if inspect.isgenerator(result) or inspect.isasyncgen(result) else None

    return handle


@cache
def class_for(kind: type) -> type:
    """The class of `trmq.sync` that stands for this class of the Trio client."""
    if issubclass(kind, Delivery):
        base = BlockingDelivery if kind is Delivery else class_for(Delivery)
        return proxy_class(kind, base, "trmq.sync", _decision)
    if is_live(parent := kind.__mro__[1]) and not hasattr(kind, "__anext__"):  # a traced producer is a producer
        return proxy_class(kind, class_for(parent), "trmq.sync", _method)
    return proxy_class(kind, Iterated if hasattr(kind, "__anext__") else Opened, "trmq.sync", _method)


def wrap(thread: TrioThread, value: Any) -> Any:
    kind: type = type(value)
    if kind is list and value and isinstance(value[0], Delivery):
        return [wrap(thread, each) for each in value]
    if is_manager(kind):
        return opened(thread, thread.hold(value))
    return class_for(kind)(thread, value) if is_live(kind) else value


def opened(thread: TrioThread, block: Block) -> Any:
    kind: type = type(block.value)
    return class_for(kind)(thread, block.value, block)
