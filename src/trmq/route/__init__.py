"""Routing: the name server, a producer's choice of a queue, and the division of queues among consumers."""

from .service import NameServer

__all__ = ["NameServer"]
