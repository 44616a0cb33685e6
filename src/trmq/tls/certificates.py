"""Tells when the certificates of this process's servers expire. The metrics and the probes ask here."""

from __future__ import annotations

from datetime import datetime
from typing import Protocol
from weakref import WeakKeyDictionary, WeakSet

# A certificate's use: on the server's ports, or on the connections that it opens.
SERVER = "server"
CLIENT = "client"


class HasCertificate(Protocol):
    def certificate_end(self) -> datetime: ...


in_use: WeakKeyDictionary[HasCertificate, str] = WeakKeyDictionary()
"""The objects that hold a certificate, each with its use. An entry ends with its object."""
enforced: WeakSet[HasCertificate] = WeakSet()
"""The holders of the certificates of those ports that take no plain connections."""


def reachable_until() -> datetime | None:
    """The earliest expiry of a certificate at a port that enforces TLS. From then on, that port gets no new clients.

    None if all ports also serve clients without TLS.
    """
    return min((holder.certificate_end() for holder in list(enforced)), default=None)


def certificate_ends() -> dict[str, datetime]:
    """For each use, the earliest end of a certificate that a new connection would get now."""
    found: dict[str, datetime] = {}
    for holder, use in list(in_use.items()):
        end = holder.certificate_end()
        found[use] = min(end, found.get(use, end))
    return found
