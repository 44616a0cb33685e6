"""Ties the reply to the user who sent the request. A client chooses its id freely, so the id alone proves nothing.

With `bindRepliesToUser`, the broker appends a *mark* of the user to the request's REPLY_TO_CLIENT. Each replier copies that property into
its reply. So any broker knows whose reply it is without a table, also after a restart or a failover. Marks are understood without the key
too. Apache's brokers would take the mark for a part of the client id, so by default it is left out beside them (`reply_marks.py`).
"""

from __future__ import annotations

import hashlib

from trmq.broker.services.clients.registry import Clients
from trmq.message import CLUSTER, DEAD_LETTER_ID, MOVED_FROM, NAME_SEPARATOR, PROPERTY_SEPARATOR, RETRY_TOPIC, property_of
from trmq.remoting import Connection
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.reply import REPLY_TO_CLIENT

from .guard import Guard

BEFORE_MARK = "#trmq-user:"
OF_A_COPY = (CLUSTER, RETRY_TOPIC, DEAD_LETTER_ID, MOVED_FROM)
"""A message that is sent with one of these properties has been stored before."""


def user_mark(guard: Guard, command: Command) -> str:
    """The mark of the user who has signed, or "". It is a digest, because consumers see it."""
    caller = guard.caller(command) if _knows_users_of_clients(guard) else None
    return "" if caller is None else hashlib.sha256(caller.user.name.encode()).hexdigest()[:32]


def may_be_request(send: Command) -> bool:
    """Whether the send may have REPLY_TO_CLIENT: a quick test for each send. The short header calls the properties "i"."""
    fields = send.ext
    return REPLY_TO_CLIENT in fields.get("i", "") or REPLY_TO_CLIENT in fields.get("properties", "")


def mark_request(guard: Guard, clients: Clients[Connection], send: Command) -> None:
    """Append the mark of the signing user to the send's REPLY_TO_CLIENT.

    A request that is forwarded, retried or moved by another user keeps its mark, or stays without one.
    """
    guard.request_seen.set()
    if not guard.marks_are_understood:
        return
    for field in "i", "properties":
        properties = send.ext.get(field, "")
        address = property_of(properties, REPLY_TO_CLIENT)
        if address and BEFORE_MARK not in address and (mark := user_mark(guard, send)):
            # Neither test is enough. After a failover, a request may come before its client's first heartbeat. And a service may give
            # its own request the properties of a message that it has received.
            if clients.find_producer(address, mark) is None and _is_copy(properties):
                continue
            pair = REPLY_TO_CLIENT + NAME_SEPARATOR + address
            ended = properties.removesuffix(PROPERTY_SEPARATOR) + PROPERTY_SEPARATOR
            send.ext[field] = ended.replace(pair + PROPERTY_SEPARATOR, pair + BEFORE_MARK + mark + PROPERTY_SEPARATOR)


def _is_copy(properties: str) -> bool:
    """Whether the properties show that the message has been stored before."""
    return any(name in properties and property_of(properties, name) for name in OF_A_COPY)


def requester_of(guard: Guard, address: str) -> tuple[str, str]:
    """The client id in a reply's REPLY_TO_CLIENT, and the mark that the client's user must have, or ""."""
    client_id, _, mark = address.partition(BEFORE_MARK)
    return client_id, mark if _knows_users_of_clients(guard) else ""


def _knows_users_of_clients(guard: Guard) -> bool:
    """Whether heartbeats must be signed, so that the broker knows the user of each client."""
    return guard.authenticates and RequestCode.HEART_BEAT not in guard.unsigned_codes
