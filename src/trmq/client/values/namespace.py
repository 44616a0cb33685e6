"""Namespaces: a client in the namespace "shop" writes "orders", and brokers see the topic "shop%orders". Groups are named the same way.

Brokers know nothing of it. The client's public classes get subclasses that complete each argument with a name in `NAMED`. So a new
method needs no code for namespaces, and a client without a namespace runs none.

Source: `NamespaceUtil`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import cache, wraps
from typing import Any, TypeVar, cast

from trmq.errors import ConfigError
from trmq.message import DLQ_PREFIX, RETRY_PREFIX
from trmq.wire.names import SYSTEM_GROUP_PREFIX, SYSTEM_TOPIC_PREFIX, SYSTEM_TOPICS, check_topic

SEPARATOR = "%"
NAMED = ("topic", "group", "check_topics", "source_group", "target_group")
"""The names of the parameters that take topics or groups."""
K = TypeVar("K", bound=type)


def check_namespace(namespace: str) -> None:
    if namespace and (SEPARATOR in namespace or check_topic(namespace) is not None):
        raise ConfigError(f"namespace={namespace!r}: give a short name of letters, digits, '_' and '-'")


def _split(name: str) -> tuple[str, str]:
    """Split a name into the prefix of a retry or dead-letter topic, if any, and the rest. The namespace goes between the two."""
    prefix = RETRY_PREFIX if name.startswith(RETRY_PREFIX) else DLQ_PREFIX if name.startswith(DLQ_PREFIX) else ""
    return prefix, name[len(prefix) :]


def full_name(namespace: str, name: str) -> str:
    """The name that brokers see. A full name and a name of the system stay as they are."""
    prefix, rest = _split(name)
    if not namespace or not rest or rest.startswith(namespace + SEPARATOR) or name in SYSTEM_TOPICS:
        return name
    return name if name.startswith((SYSTEM_TOPIC_PREFIX, SYSTEM_GROUP_PREFIX)) else prefix + namespace + SEPARATOR + rest


def short_name(namespace: str, name: str) -> str:
    """The name that the application sees: the reverse of `full_name`."""
    if not namespace:
        return name
    prefix, rest = _split(name)
    return prefix + rest.removeprefix(namespace + SEPARATOR)


def _completed(namespace: str, names: Any) -> Any:
    """Apply `full_name` to an argument.

    `names`: one name, several, or a mapping of names to filters. Other values, such as a prepared message, pass unchanged.
    """
    if isinstance(names, str):
        return full_name(namespace, names)
    if isinstance(names, Mapping):
        return {_completed(namespace, name): value for name, value in names.items()}
    return [_completed(namespace, name) for name in names] if hasattr(names, "__iter__") else names


def _completing(method: Callable[..., Any]) -> Callable[..., Any] | None:
    """Wrap a method, so that its arguments in `NAMED` get the namespace, also their defaults. None if it has no such parameter."""
    parameters = list(inspect.signature(method).parameters.values())[1:]
    places = [(at, each.name, each.default) for at, each in enumerate(parameters) if each.name in NAMED]
    positional = sum(each.kind is each.POSITIONAL_OR_KEYWORD for each in parameters)

    def call(self: Any, *args: Any, **options: Any) -> Any:
        namespace = self._instance.namespace
        given = list(args)
        for at, name, default in places:
            if at < min(positional, len(given)):
                given[at] = _completed(namespace, given[at])
            elif name in options or isinstance(default, str):
                options[name] = _completed(namespace, options.get(name, default))
        return method(self, *given, **options)

    async def awaited(self: Any, *args: Any, **options: Any) -> Any:
        return await call(self, *args, **options)

    return wraps(method)(awaited if inspect.iscoroutinefunction(method) else call) if places else None


@cache
def _subclass(kind: type) -> type:
    """A subclass of `kind` with the same name, whose public methods complete the names in their arguments."""
    members: dict[str, Any] = {"__module__": kind.__module__, "__doc__": kind.__doc__}
    for name, method in inspect.getmembers(kind, inspect.isfunction):
        if not name.startswith("_") and (completing := _completing(method)) is not None:
            members[name] = completing
    return type(kind.__name__, (kind,), members)


def within(namespace: str, kind: K) -> K:
    """`kind`, or its subclass for a client with a namespace. Its objects must have an `_instance`."""
    return cast(K, _subclass(kind)) if namespace else kind
