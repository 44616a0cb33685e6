"""Types for the members of `BrokerProcess`, `OpenStore` and `Round` that are not valid for their owner's whole lifetime.

Each names a span that is safe to rely on. Outside it the member exists, but a use may raise, stall or give a wrong value. The code that
starts and ends a broker uses some members outside their span, and must know which of their methods allow that.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias, TypeVar

T = TypeVar("T")

OnceStoreIsLoaded: TypeAlias = Annotated[T, "is valid once the `OpenStore` is a `LoadedStore`, and so in each `Round`"]
"""A table, or a part that reads one. The files are read only while the store is locked, and again after a repair, into the same object."""

GuessedUntilServing: TypeAlias = Annotated[T, "is a first guess until the first `Round` has opened its ports"]
"""The system chooses the port if listenPort is 0."""

BestKnown: TypeAlias = Annotated[T, "can always be read, but may be a guess for ever, and may change at any time"]
"""It has the IP address of brokerIP1. If that is a name, each lookup may fail or give another address."""

WhileStoreRunsRounds: TypeAlias = Annotated[T, "is valid from the first `Round` of an `OpenStore` to the end of its last, also between two"]
"""`Rounds.run` starts its task, or connects it to the elections."""

WhileRoundServes: TypeAlias = Annotated[T, "is valid from when a `Round` has opened its ports until it leaves its role, in either role"]
"""Each round starts its task or fills it, after the round's constructor. A hand-over may keep the ports open for longer."""

WhileMasterServes: TypeAlias = Annotated[T, "as `WhileRoundServes`, while the round `accepts_sends`; it may refuse even then"]
"""It stores messages, or has state that only a working master keeps.

A feature refuses while it reads that state from the log, and in the last steps of an elected master that was replaced.
"""
