"""The user with which an endpoint signs its requests to the brokers, and the sentences for one that they do not accept.

An endpoint of the cluster has the brokers' Super user, and checks its clients' rights itself. One beside an application has only that
application's user. It admits no other, and the brokers check the rights.
"""

from __future__ import annotations

from trmq.config import BrokerConfig
from trmq.credentials import Credentials
from trmq.errors import RemoteRefused
from trmq.wire.codes import ResponseCode
from trmq.wire.signature import NOT_AUTHENTICATED

NOT_ACCEPTED = (
    "a broker does not accept the proxy: give both the same innerClientAuthenticationCredentials, or give a sidecar proxy "
    "(proxyBesideApplication) the accessKey and secretKey of its application"
)


def own_user(config: BrokerConfig) -> Credentials | None:
    return config.client_user if config.proxy_beside_application else config.inner_credentials


def is_not_accepted(error: Exception) -> bool:
    """A broker sees only the endpoint's signature, so its words about a wrong one are never meant for the client."""
    return isinstance(error, RemoteRefused) and NOT_AUTHENTICATED in (error.remark or "")


def lacks_right(error: Exception) -> bool:
    """Whether a broker's policies have refused the endpoint's user. The code alone may also mean a slave, or a topic's perm."""
    return isinstance(error, RemoteRefused) and error.code == ResponseCode.NO_PERMISSION and (error.remark or "").startswith("User:")
