"""Routing: the name server, a producer's choice of a queue, and the division of queues among consumers."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .service import NameServer

__all__ = ["NameServer"]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> type:
        """Import `NameServer` at its first use. A client uses this package too, and that import would add a fifth to its start."""
        if name != "NameServer":
            raise AttributeError(f"module 'trmq.route' has no attribute {name!r}")
        from .service import NameServer

        return NameServer
