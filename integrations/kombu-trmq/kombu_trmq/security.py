"""Turns kombu's settings for TLS and users into arguments of `trmq.connect`."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any

import trmq

from .cluster import logger

FIELDS = {"ca_certs": "trust", "certfile": "certificate", "keyfile": "key", "password": "key_password", "check_hostname": "check_hostname"}
"""Keys of `broker_use_ssl` -> arguments of `trmq.Tls`. Settings that were written for Redis have `ssl_` before them."""


def secured(connection: Any) -> dict[str, Any]:
    """The transport options of a kombu connection, with its `ssl`, user and password in `connect`. What `connect` has already stays."""
    connect = dict(connection.transport_options.get("connect", {}))
    if connection.ssl and not connect.get("tls"):
        connect["tls"] = _tls(connection.ssl)
    if connection.userid and not connect.get("credentials"):
        if connection.password:
            connect["credentials"] = trmq.Credentials(connection.userid, connection.password)
        else:
            logger.warning("the user %s of the broker's URL is not used without a password: write USER:PASSWORD@", connection.userid)
    return {**connection.transport_options, "connect": connect}


def _tls(given: object) -> trmq.Tls:
    if isinstance(given, ssl.SSLContext):
        return trmq.Tls(context=given)
    settings = (
        {name.removeprefix("ssl_"): value for name, value in given.items() if value is not None} if isinstance(given, Mapping) else {}
    )
    verify = settings.pop("cert_reqs", ssl.CERT_REQUIRED) not in (ssl.CERT_NONE, "none", "CERT_NONE")
    if unknown := sorted(settings.keys() - FIELDS.keys()):
        raise trmq.ConfigError(
            f"broker_use_ssl has {', '.join(unknown)}, which trmq cannot honour: give only cert_reqs, {', '.join(FIELDS)}"
        )
    return trmq.Tls(verify=verify, **{FIELDS[name]: value for name, value in settings.items()})
