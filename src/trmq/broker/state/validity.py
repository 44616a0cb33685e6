"""Types for the members of `BrokerProcess` that get their content after its constructor. Each can be read earlier without an error."""

from __future__ import annotations

from typing import Annotated, TypeAlias, TypeVar

T = TypeVar("T")

EmptyUntilLoaded: TypeAlias = Annotated[T, "has the content of its files once there is a `LoadedStore`, and so in each `Round`"]
"""A table. The files can be read only while the store is locked, and are read again after a repair. The object stays the same."""

GuessedUntilServing: TypeAlias = Annotated[T, "is a first guess until the first `Round` has opened its ports"]
"""A part of the broker's address. A host name must be looked up first, and the system chooses the port if listenPort is 0."""
