"""The decorator for the events that a simulator creates by the million."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def event(cls: type[T]) -> type[T]:
    """A dataclass that is frozen for the type checker only. With `frozen=True`, the constructor takes several times as long."""
    return dataclass(unsafe_hash=True)(cls)


class FeatureEvent:
    """The base of the events that one feature's page defines for itself."""
