"""`SignedRequests`: chooses the connections on which the proxy passes on a request that a name server may serve only to some users.

The name servers decide, and the proxy lends no user to a client that has not proved it:

* A request of a user in the proxy's own file is checked here, and signed again as the same user. trmq's client needs that, because its
  signature is valid only on its own connection.
* Any other request keeps its signature. Apache's is valid at each name server.

Neither kind shares a connection with the lookups of routes. A name server delays the refusal of a wrong password, and its connection waits.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from trmq.config import BrokerConfig
from trmq.credentials import Credentials
from trmq.errors import RemoteRefused
from trmq.host import Host
from trmq.remoting import Connection, Job, RemotingClient
from trmq.remoting.configured_users import ConfiguredUsers
from trmq.route.access import ADVICE
from trmq.wire.command import Command
from trmq.wire.signature import ACCESS_KEY, NOT_AUTHENTICATED, STAMP

NOT_THROUGH_THIS_PROXY = "this proxy does not know your user, so as the operator give the command the addresses of the name servers"
Ask = Callable[[RemotingClient, Command], Awaitable[bytes]]


class SignedRequests:
    def __init__(self, host: Host, nursery: trio.Nursery, config: BrokerConfig) -> None:
        known = [user for user in (*config.configured_users, config.client_user) if user is not None]
        self.users = ConfiguredUsers(host, known, needs_stamp=config.signature_nonce_required)
        self.knows_users = bool(known)
        self._unchanged = RemotingClient(host, nursery)
        self._signing: dict[Credentials, RemotingClient] = {user: RemotingClient(host, nursery, credentials=user) for user in known}

    def job(self, conn: Connection, command: Command, ask: Ask) -> Job:
        """The job that calls `ask` with the right connections. Raises `WouldBlock` to delay a guess."""
        if command.ext.get(ACCESS_KEY, "") not in self.users:
            return Job(partial(self._for_unknown_user, command, ask))
        signer = self.users.signer(conn, command)
        # With a wrong password, a name server that checks no users still serves the request, and any other refuses it.
        return Job(partial(ask, self._unchanged if isinstance(signer, str) else self._signing[signer], command))

    async def _for_unknown_user(self, command: Command, ask: Ask) -> bytes:
        try:
            return await ask(self._unchanged, command)
        except RemoteRefused as error:
            # The operator runs `trmq ha retire` through the proxy of an application, and would look for a mistake in the password.
            if STAMP in command.ext and NOT_AUTHENTICATED in (error.remark or ""):
                raise RemoteRefused(error.code, f"{ADVICE}; {NOT_THROUGH_THIS_PROXY}") from None
            raise
