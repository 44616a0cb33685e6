"""The client's credentials and name servers in the environment."""

from __future__ import annotations

import os

from trmq.credentials import Credentials
from trmq.errors import ConfigError

ACCESS_KEY = "TRMQ_ACCESS_KEY"
SECRET_KEY = "TRMQ_SECRET_KEY"


def environment_credentials() -> Credentials | None:
    """The user in TRMQ_ACCESS_KEY and TRMQ_SECRET_KEY, or None. Raises `ConfigError` if only one of the two variables is set."""
    name = os.environ.get(ACCESS_KEY, "")
    secret = os.environ.get(SECRET_KEY, "")
    if bool(name) != bool(secret):
        raise ConfigError(f"only one of {ACCESS_KEY} and {SECRET_KEY} is set: set both, or none")
    return Credentials(name, secret) if name else None


def cluster_variables() -> dict[str, str]:
    """The variables that name a cluster, as far as they are set."""
    return {name: os.environ[name] for name in ("TRMQ_CONFIG", "NAMESRV_ADDR") if name in os.environ}


def environment_name_servers() -> str:
    """The value of NAMESRV_ADDR, which Apache's clients and tools read too. Raises `ConfigError` if it is not set."""
    if not (text := os.environ.get("NAMESRV_ADDR", "").strip()):
        raise ConfigError("no name server address: give namesrv as 'host:port', or set the variable NAMESRV_ADDR or TRMQ_CONFIG")
    return text
