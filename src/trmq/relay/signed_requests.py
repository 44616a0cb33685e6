"""`SignedRequests`: chooses the connections on which the proxy passes on a request that a name server may serve only to some users.

The name servers decide, and the proxy lends no user to a client that has not proved it:

* If no name server checks users, the proxy checks nothing either.
* The signature of trmq's client is valid only on its own connection. If its user is in the proxy's file, the proxy checks it, and signs the
  request again as the same user.
* Any other request keeps its signature. Apache's is valid at each name server. Such a request gets connections of its own, because a name
  server delays the refusal of a wrong password, and all later requests of that connection with it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import attrs
import trio

from trmq.common import client_times
from trmq.config import BrokerConfig
from trmq.credentials import Credentials
from trmq.errors import RemoteRefused
from trmq.host import Host
from trmq.remoting import Connection, Job, RemotingClient
from trmq.remoting.authenticator import Proofs
from trmq.remoting.configured_users import ConfiguredUsers
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.signature import ACCESS_KEY, NOT_AUTHENTICATED, SIGNATURE, STAMP

UNCHANGED_MAX = 8
"""So many requests have connections of their own at a time."""
NOT_THROUGH_THIS_PROXY = (
    "if you sign as the operator (initAuthenticationUser), give the command the addresses of the name servers instead of this proxy's"
)
Ask = Callable[[RemotingClient, Command], Awaitable[bytes]]


@attrs.define
class Turn:
    """The state of a client's connection. Only one of its requests at a time takes a pool, so that a burst delays no other client."""

    lock: trio.Lock = attrs.Factory(trio.Lock)


class SignedRequests:
    """Passes clients' requests on to the name servers: on shared connections, signed again, or on connections of their own.

    `unsigned` is the proxy's pool for lookups. `nobody_checks` says whether all name servers are known to serve anyone.
    """

    def __init__(
        self, host: Host, nursery: trio.Nursery, config: BrokerConfig, unsigned: RemotingClient, nobody_checks: Callable[[], bool]
    ) -> None:
        known = [user for user in (*config.configured_users, config.client_user) if user is not None]
        self.users = ConfiguredUsers(host, known, needs_stamp=True)
        self.knows_users = bool(known)
        self._unsigned = unsigned
        self.nobody_checks = nobody_checks
        self._signing: dict[Credentials, RemotingClient] = {user: RemotingClient(host, nursery, credentials=user) for user in known}
        self._places = trio.CapacityLimiter(UNCHANGED_MAX)
        self._free_pools = [RemotingClient(host, nursery) for _ in range(UNCHANGED_MAX)]
        """One for each free place."""

    def job(self, conn: Connection, command: Command, ask: Ask) -> Job:
        """The job that calls `ask` with the right connections. Raises `WouldBlock` to delay a guess."""
        if not command.ext.get(SIGNATURE) or self.nobody_checks():  # no name server delays it
            return Job(partial(ask, self._unsigned, command))
        has_own_nonce = bool(conn.state_of(Proofs).nonce)  # at a shared port, the client has the broker's
        if has_own_nonce and STAMP in command.ext and command.ext.get(ACCESS_KEY, "") in self.users:
            signer = self.users.signer(conn, command)
            # With a wrong password, it goes on unchanged: a name server that checks no users still serves it.
            if not isinstance(signer, str):
                return Job(partial(ask, self._signing[signer], command))
        return Job(partial(self._pass_unchanged, conn.state_of(Turn), command, ask))

    async def _pass_unchanged(self, turn: Turn, command: Command, ask: Ask) -> bytes:
        """Pass a request on with its own signature, on connections that no other request uses.

        Raises `RemoteRefused` with SYSTEM_BUSY if no pool becomes free in time, or the answer takes too long.
        """
        with trio.move_on_after(client_times.given_up_s()) as waiting:  # a change must not take effect long after its tool has given up
            async with turn.lock, self._places:
                waiting.deadline += client_times.TIMEOUT_S + client_times.WORK_MARGIN_S
                pool = self._free_pools.pop()
                try:
                    return await _with_advice(ask, pool, command)
                finally:
                    for server in pool.addresses:  # it may still delay a refusal there
                        pool.abandon(server)
                    self._free_pools.append(pool)
        raise RemoteRefused(ResponseCode.SYSTEM_BUSY, "too many requests for the name servers wait at this proxy: try again")


async def _with_advice(ask: Ask, pool: RemotingClient, command: Command) -> bytes:
    """Call `ask`. If a name server refuses the signature of trmq's client, add the advice to bypass this proxy.

    The operator may run `trmq ha retire` through the proxy of an application, and would look only for a mistake in the password.
    """
    try:
        return await ask(pool, command)
    except RemoteRefused as error:
        if STAMP in command.ext and NOT_AUTHENTICATED in (error.remark or ""):
            raise RemoteRefused(error.code, f"{error.remark}; {NOT_THROUGH_THIS_PROXY}") from None
        raise
