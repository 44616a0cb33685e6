"""`Latest`: how a long-lived part of the broker reaches an object that is made later, and replaced from time to time."""

from __future__ import annotations

from typing import Generic, TypeVar

T = TypeVar("T")


class Latest(Generic[T]):
    """Holds the newest of a series of objects, such as the rounds of a broker. Read it at each use.

    `value` is None until the first object is made, and never again. An object stays here after its end, until the next one replaces it.
    """

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value: T | None = None

    def require(self) -> T:
        """Return the newest object. This is for code that runs only after the first one was made."""
        assert self.value is not None, "none has been made yet"
        return self.value
