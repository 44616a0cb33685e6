"""Events of name servers and topics."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class BrokerRegistered:
    """A name server read a broker's registration.

    `state` is the broker's state version. `link` names the connection, as in `BrokerLinkLost`. The registration is valid for `timeout_s`.
    `server` names the name server, if there are several.
    """

    group: str
    broker_id: int
    address: str
    state: int = 0
    link: str = ""
    timeout_s: float = 120.0
    refused: bool = False
    at: float = 0.0
    server: str = ""


@dataclass(frozen=True)
class BrokerUnregistered:
    """A broker unregistered from a name server."""

    group: str
    broker_id: int
    address: str
    at: float = 0.0
    server: str = ""


@dataclass(frozen=True)
class BrokerLinkLost:
    """A connection to a name server has ended. Brokers had registered through it."""

    link: str
    at: float = 0.0
    server: str = ""


@dataclass(frozen=True)
class NameServerStarted:
    """A name server began to serve, with empty tables. `NodeStopped` marks its end."""

    server: str
    at: float = 0.0


@dataclass(frozen=True)
class RouteSeen:
    """A name server gave a client this route. `brokers` maps broker group → broker id → address. `writable` are broker groups."""

    topic: str
    brokers: dict[str, dict[int, str]] = field(hash=False)
    writable: frozenset[str] = frozenset()
    at: float = 0.0
    server: str = ""


@dataclass(frozen=True)
class TopicCreated:
    """A topic with `queues` read queues was created at a broker group."""

    topic: str
    group: str
    queues: int
    at: float = 0.0


@dataclass(frozen=True)
class TopicDeleted:
    """A topic and its messages were deleted at a broker group: requested at `began`, finished at `at`.

    `unheard`: no slave was present to learn of it, and a slave later became the master.
    """

    topic: str
    group: str
    began: float
    at: float = 0.0
    unheard: bool = False


RouteEvent = BrokerRegistered | BrokerUnregistered | BrokerLinkLost | NameServerStarted | RouteSeen | TopicCreated | TopicDeleted
