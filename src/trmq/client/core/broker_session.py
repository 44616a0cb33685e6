"""`BrokerSession`: what a client remembers about one connection to a broker."""

from __future__ import annotations

import attrs


@attrs.define
class BrokerSession:
    """The client's notes about one connection. It ends with the connection, and so with a restart of the broker."""

    introduced: frozenset[str] = frozenset()
    """The consumer groups that the broker knows from heartbeats."""
    denied: dict[str, str | None] = attrs.Factory(dict)
    """Group -> the remark with which the broker refused its heartbeat for want of a right."""
    refused_heartbeat: bool = False
    """Only the first refusal is logged as a warning."""
    asked_for_name: bool = False
    hands_over: bool = False
    """The broker has refused a send because it hands over to a new master. Answers to earlier sends may still come."""
    stands_in: bool = False
    """The broker is a slave that serves pops for its missing master. A change of its role ends the connection."""
