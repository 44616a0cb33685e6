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
    "name servers and controllers take a change only from innerClientAuthenticationCredentials and initAuthenticationUser"
)
OF_NAME_SERVER = (
    "cluster_authentication_enabled",
    "inner_client_authentication_credentials",
    "second_inner_client_authentication_credentials",
    "init_authentication_user",
    "second_init_authentication_user",
    "signature_nonce_required",
)
"""The attributes that a name server in a broker's process takes from the broker."""


def accepted(first: str, second: str, names: tuple[str, str] = INNER_USER) -> tuple[Credentials, ...]:
    """Parse the value of a key with credentials, and that of its second key, which is for a rolling change of the password.

    Without the first key, no user is accepted. An operator who removes it means to remove the user.
    """
    return tuple(user for text in (first, second) if first and (user := f.parse_credentials(text, names)))


@attrs.frozen(kw_only=True)
class AccessConfig(ServerConfig):
    authentication_enabled: bool = f.flag(False, "each request must be signed by a user")
    authorization_enabled: bool = f.flag(False, "a user may do only what its policies allow")
    cluster_authentication_enabled: bool = f.flag(False, f"{CLUSTER_AUTHENTICATION}; here for the name server in `trmq serve`")
    console_login_required: bool = f.flag(False, "each console of this cluster shows its pages only after a login")
    init_authentication_user: str = f.credentials(FIRST_USER, 'a Super user for operators: {"username":"...","password":"..."}')
    inner_client_authentication_credentials: str = f.credentials(
        INNER_USER, 'a Super user for brokers, whose secret also seals stored passwords: {"accessKey":"...","secretKey":"..."}'
    )
    former_inner_client_authentication_credentials: str = f.credentials(INNER_USER, "after a change of that secret: its former value")
    second_inner_client_authentication_credentials: str = f.credentials(
        INNER_USER, "during a rolling change of that secret: the other value, which is accepted too"
    )
    second_init_authentication_user: str = f.credentials(
        FIRST_USER, "during a change of initAuthenticationUser: the other value, which is accepted too"
    )
    await_users_of: str = f.text("", "a broker group; while this one is new and lacks a user of that, it stays out of the routes")
    authentication_whitelist: str = f.codes("request codes that need no signature, separated by ','")
    authorization_whitelist: str = f.codes("request codes that need no policy, separated by ','")
    signature_nonce_required: bool = f.flag(False, "refuse signatures that can be replayed, which are those of all but trmq's clients")
    bind_replies_to_user: bool = f.flag(False, "mark each request, so that only its user gets the reply; all brokers must know this key")
    admin_listen_port: int = f.whole(0, "the only port that serves admin commands; 0: all ports do", 0, 65535)
    admin_bind_address: str = f.text("", "address of that port; empty: bindAddress")
    admin_requests: str = f.codes("request codes that only adminListenPort serves; empty: all changes, and all about users")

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
