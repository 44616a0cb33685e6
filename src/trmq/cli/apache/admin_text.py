"""Values and tables as Apache's mqadmin prints and reads them."""

from __future__ import annotations

import json
from collections.abc import Mapping

from trmq.common.plain_text import escape_controls
from trmq.errors import ConfigError


def row(layout: str, *cells: object) -> None:
    print(escape_controls(layout % cells))


def java(value: object) -> str:
    """Format a value as Java's `toString` does."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}={java(one)}" for key, one in value.items()) + "}"
    return value if isinstance(value, str) else json.dumps(value)


def pretty(value: object, indent: str = "\n") -> str:
    """Format a value as indented JSON, as fastjson does. That leaves a key without quotes if it is a number."""
    inner = indent + "\t"
    if value and isinstance(value, dict):
        entries = (f"{inner}{json.dumps(key)}:{pretty(one, inner)}" for key, one in sorted(value.items()) if one is not None)
        return "{" + ",".join(entries) + indent + "}"
    if value and isinstance(value, list):
        return "[" + ",".join(inner + pretty(one, inner) for one in value) + indent + "]"
    return json.dumps(value)


def attribute_changes(text: str) -> dict[str, str]:
    """Parse the text `+name=value,-name`. The names keep their signs. Raises `ConfigError`."""
    changes = dict(part.partition("=")[::2] for part in text.split(",") if part)
    if not all(name.startswith("+" if value else "-") for name, value in changes.items()):
        raise ConfigError(f"the attributes {text!r} must have the form +name=value,-name")
    return changes
