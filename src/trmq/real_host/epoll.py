"""Linux's `epoll`, under names that every system can import. Use them only where `select` has `epoll`."""

from __future__ import annotations

import select
import sys
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING and sys.platform == "linux":
    Epoll: TypeAlias = select.epoll
else:
    Epoll: TypeAlias = Any

IN = OUT = ENDED = ONE_SHOT = 0
if sys.platform == "linux" and hasattr(select, "epoll"):
    IN = select.EPOLLIN
    OUT = select.EPOLLOUT
    ENDED = select.EPOLLERR | select.EPOLLHUP
    ONE_SHOT = select.EPOLLONESHOT


def new_epoll() -> Epoll:
    if sys.platform != "linux":
        raise NotImplementedError("trmq cannot watch sockets with epoll on this operating system: only Linux has that system call")
    return select.epoll()
