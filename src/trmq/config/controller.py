"""`ControllerConfig`: every key of a controller that trmq supports. Without any key, it is a single controller on loopback."""

from __future__ import annotations

import attrs

from trmq.credentials import Credentials
from trmq.errors import ConfigError

from . import fields as f
from .access import CLUSTER_AUTHENTICATION, DECLINED, FIRST_USER, accepted
from .server import ServerConfig, buffer_bytes


def _has_users(config: ControllerConfig) -> bool:
    """Whether the configuration is that of a cluster with users. The servers' user alone is given before any server checks it."""
    return bool(config.inner_client_authentication_credentials and (config.init_authentication_user or config.authentication_enabled))


@attrs.frozen(kw_only=True)
class ControllerConfig(ServerConfig):
    controller_group: str = f.text(
        "controller", "name of the controllers' group: the same on all controller nodes", key="controllerDLegerGroup"
    )
    controller_peers: str = f.text(
        "n0-127.0.0.1:9878",
        "all controllers as id-host:port, separated by ';'; the same on all controller nodes",
        key="controllerDLegerPeers",
    )
    controller_self_id: str = f.text("n0", "this controller's id in controllerDLegerPeers", key="controllerDLegerSelfId")
    controller_bind_address: str = f.text("", "address that the controller listens on; empty: its own address in controllerDLegerPeers")
    controller_store_path: str = f.path("", "directory of the controller's log; empty: ~/.trmq/controller, or the name server's directory")
    controller_election_timeout_ms: int = f.whole(
        1000, "ms without a sign of their leader after which the controller nodes elect a new one", 100, 60_000
    )
    enable_elect_unclean_master: bool = f.flag(
        False, "elect a broker outside the SyncStateSet if no broker in the set is alive; the elected broker may lack messages"
    )
    notify_broker_role_changed: bool = f.flag(True, "tell the brokers about a new master at once; else they learn it when they next ask")
    authentication_enabled: bool = f.flag(False, f"the brokers have users; see clusterAuthenticationEnabled; {DECLINED}")
    controller_authentication_enabled: bool = f.flag(
        False, "like clusterAuthenticationEnabled, but only for a controller, and initAuthenticationUser is not accepted"
    )
    inner_client_authentication_credentials: str = f.credentials(
        f.INNER_USER, "the user with which all servers sign their requests; the same value as in the brokers' files"
    )
    second_inner_client_authentication_credentials: str = f.credentials(
        f.INNER_USER,
        "a second value of innerClientAuthenticationCredentials that is accepted too, while you change that setting one server at a time",
    )
    init_authentication_user: str = f.credentials(
        FIRST_USER, "the operators' user, with the same value as in the brokers' files; used by clusterAuthenticationEnabled"
    )
    second_init_authentication_user: str = f.credentials(
        FIRST_USER, "a second value of initAuthenticationUser that is accepted too, while you change that setting"
    )
    cluster_authentication_enabled: bool = f.flag(
        attrs.Factory(_has_users, takes_self=True),
        f"{CLUSTER_AUTHENTICATION}; default: true with innerClientAuthenticationCredentials and either initAuthenticationUser or "
        "authenticationEnabled=true",
    )
    signature_nonce_required: bool = f.flag(False, "with clusterAuthenticationEnabled: refuse signatures that can be replayed")
    buffer_bytes_max: int = buffer_bytes(256 << 20)

    @property
    def checks_users(self) -> bool:
        return self.cluster_authentication_enabled or self.controller_authentication_enabled

    @property
    def inner_credentials(self) -> Credentials | None:
        return f.parse_credentials(self.inner_client_authentication_credentials, f.INNER_USER)

    @property
    def inner_users(self) -> tuple[Credentials, ...]:
        """The credentials with which other servers may sign. There are two during a rolling change of the secret."""
        return accepted(self.inner_client_authentication_credentials, self.second_inner_client_authentication_credentials)

    @property
    def configured_users(self) -> tuple[Credentials, ...]:
        """The operator and the servers' user. A name comes twice while its password changes."""
        return *accepted(self.init_authentication_user, self.second_init_authentication_user, FIRST_USER), *self.inner_users

    def require_inner_user(self, key: str) -> None:
        """Raise `ConfigError` if the servers' user is not set. `key` is a switch that is on, and would lock the brokers out without that
        user."""
        if self.inner_credentials is None:
            raise ConfigError(f"{key}=true needs innerClientAuthenticationCredentials: set it to the same value as on the brokers")
