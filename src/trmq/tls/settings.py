"""`Tls`: what a client trusts, and the certificate that it shows."""

from __future__ import annotations

from os import PathLike
from typing import TYPE_CHECKING

import attrs

if TYPE_CHECKING:
    from ssl import SSLContext


@attrs.frozen(kw_only=True)
class Tls:
    """TLS for `trmq.connect`. The files are in PEM format. A new connection reads them again if they have changed.

    `trust`: the authorities that sign the servers' certificates (default: those of the system). `certificate`, `key`, `key_password`: for
    servers that ask for a client certificate; `key` is not needed if the certificate's file has it. `check_hostname`: a server's
    certificate must name the address that the client dials. `verify=False` accepts any certificate, so anyone on the network can pose as
    the server. `context`: a ready `ssl.SSLContext`, in place of all other arguments.

    >>> trmq.Tls(trust="ca.pem", certificate="billing.pem", key="billing.key").verify
    True
    """

    trust: str | PathLike[str] | None = None
    certificate: str | PathLike[str] | None = None
    key: str | PathLike[str] | None = None
    key_password: str | None = attrs.field(default=None, repr=False)
    check_hostname: bool = True
    verify: bool = True
    context: SSLContext | None = None
