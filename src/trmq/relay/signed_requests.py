"""`SignedRequests`: chooses the connections on which the proxy passes on a request that a name server may serve only to some users.

The name servers decide, and the proxy lends no user to a client that has not proved it:

* A request of a user in the proxy's own file is checked here, and signed again as the same user. trmq's client needs that, because its
  signature is valid only on its own connection.
* Any other request keeps its signature. Apache's is valid at each name server.

Neither kind shares a connection with the lookups of routes. A name server delays the refusal of a wrong password, and its connection waits.
"""

from __future__ import annotations

import trio

from trmq.config import BrokerConfig
from trmq.credentials import Credentials
from trmq.host import Host
from trmq.remoting import Connection, RemotingClient
from trmq.remoting.configured_users import ConfiguredUsers
from trmq.wire.command import Command
from trmq.wire.signature import ACCESS_KEY


class SignedRequests:
    def __init__(self, host: Host, nursery: trio.Nursery, config: BrokerConfig) -> None:
        known = [user for user in (*config.configured_users, config.client_user) if user is not None]
        self.users = ConfiguredUsers(host, known, needs_stamp=config.signature_nonce_required)
        self.knows_users = bool(known)
        self._unchanged = RemotingClient(host, nursery)
        self._signing: dict[Credentials, RemotingClient] = {user: RemotingClient(host, nursery, credentials=user) for user in known}

    def pool_for(self, conn: Connection, command: Command) -> RemotingClient:
        """Raises `WouldBlock` to delay a guess."""
        if command.ext.get(ACCESS_KEY, "") not in self.users:
            return self._unchanged
        signer = self.users.signer(conn, command)
        # With a wrong password, a name server that checks no users still serves the request, and any other refuses it.
        return self._unchanged if isinstance(signer, str) else self._signing[signer]
