"""`AccessConfig`: a broker's keys of access control."""

from __future__ import annotations

from typing import Any

import attrs

from trmq.credentials import Credentials

from . import fields as f
from .fields import INNER_USER
from .server import ServerConfig

FIRST_USER = ("username", "password")
"""The members of the JSON object in initAuthenticationUser."""
CLUSTER_AUTHENTICATION = (
    "name servers and controllers accept changes only from the users in innerClientAuthenticationCredentials and initAuthenticationUser, "
    "and name servers list topics only for users"
)
DECLINED = "beyond loopback, a server without users starts only with an explicit false, or with --no-users"
OF_NAME_SERVER = (
    "cluster_authentication_enabled",
    "inner_client_authentication_credentials",
    "second_inner_client_authentication_credentials",
    "init_authentication_user",
    "second_init_authentication_user",
    "signature_nonce_required",
)
"""The attributes that a name server in a broker's process takes from the broker."""


WITH_USERS = attrs.Factory(lambda self: self.authentication_enabled, takes_self=True)
"""The default of a protection that is on exactly if users are."""


def accepted(first: str, second: str, names: tuple[str, str] = INNER_USER) -> tuple[Credentials, ...]:
    """Parse the value of a key with credentials, and that of its second key, which is for a rolling change of the password.

    Without the first key, no user is accepted. An operator who removes it means to remove the user.
    """
    return tuple(user for text in (first, second) if first and (user := f.parse_credentials(text, names)))


@attrs.frozen(kw_only=True)
class AccessConfig(ServerConfig):
    authentication_enabled: bool = f.flag(
        False, f"each request must be signed by a user, except those in authenticationWhitelist; {DECLINED}"
    )
    authorization_enabled: bool = f.flag(False, "a user may do only what its policies allow")
    cluster_authentication_enabled: bool = f.flag(
        WITH_USERS,
        f"{CLUSTER_AUTHENTICATION}; in a broker's file, this applies to the name server that `trmq serve` runs; "
        "default: as authenticationEnabled",
    )
    console_login_required: bool = f.flag(
        WITH_USERS, "each console of this cluster shows its pages only after a login; default: as authenticationEnabled"
    )
    init_authentication_user: str = f.credentials(
        FIRST_USER, 'the operators\' Super user, who may do everything: {"username":"...","password":"..."}'
    )
    inner_client_authentication_credentials: str = f.credentials(
        INNER_USER,
        "the Super user with which brokers sign their requests; its secret also encrypts the stored passwords: "
        '{"accessKey":"...","secretKey":"..."}',
    )
    former_inner_client_authentication_credentials: str = f.credentials(
        INNER_USER, "the former value of innerClientAuthenticationCredentials, after you have changed that setting"
    )
    second_inner_client_authentication_credentials: str = f.credentials(
        INNER_USER,
        "a second value of innerClientAuthenticationCredentials that is accepted too, while you change that setting one server at a time",
    )
    second_init_authentication_user: str = f.credentials(
        FIRST_USER, "a second value of initAuthenticationUser that is accepted too, while you change that setting"
    )
    await_users_of: str = f.text(
        "",
        "name of another broker group; with authenticationEnabled, a new broker group stays out of the routes while it lacks a user of "
        "that other group",
    )
    authentication_whitelist: str = f.codes("request codes that are accepted without authentication, separated by ','")
    authorization_whitelist: str = f.codes("request codes that are accepted without a check of permissions, separated by ','")
    signature_nonce_required: bool = f.flag(
        False, "refuse signatures that can be replayed; only trmq's clients send signatures that cannot be replayed"
    )
    bind_replies_to_user: bool = f.flag(
        WITH_USERS,
        "in request-reply, deliver a reply only to the user who sent the request; default: as authenticationEnabled, while all masters of "
        "the cluster are trmq brokers with users",
    )
    admin_listen_port: int = f.whole(0, "the only port that serves the requests in adminRequests; 0: all ports serve them", 0, 65535)
    admin_bind_address: str = f.text("", "address on which adminListenPort listens; empty: bindAddress")
    admin_requests: str = f.codes(
        "request codes that only adminListenPort serves; empty: all requests that change something, and all requests about users"
    )

    @property
    def checks_users(self) -> bool:
        return self.authentication_enabled

    @property
    def name_server_values(self) -> dict[str, Any]:
        """The values that a name server in this broker's process takes over, by attribute."""
        return {name: getattr(self, name) for name in OF_NAME_SERVER}

    @property
    def inner_credentials(self) -> Credentials | None:
        """The user with which this server signs its requests to other servers."""
        return f.parse_credentials(self.inner_client_authentication_credentials, INNER_USER)

    @property
    def first_user(self) -> Credentials | None:
        """The operator's Super user, from initAuthenticationUser."""
        return f.parse_credentials(self.init_authentication_user, FIRST_USER)

    @property
    def inner_users(self) -> tuple[Credentials, ...]:
        """The credentials with which other servers may sign. This server signs with the first of them."""
        return accepted(self.inner_client_authentication_credentials, self.second_inner_client_authentication_credentials)

    @property
    def configured_users(self) -> tuple[Credentials, ...]:
        """The Super users of the configuration. A name comes twice while its password changes."""
        return *accepted(self.init_authentication_user, self.second_init_authentication_user, FIRST_USER), *self.inner_users
