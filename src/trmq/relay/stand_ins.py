"""`StandIns`: decides whether a slave may stand in for its master, for clients whose TLS passes through the proxy.

Apache's slave must get no pops (see `session`), and the proxy cannot see the pops of these clients. So unless the slave shows that it is
trmq's, they get what they would without a proxy: a route without a master, and no connection at the master's port.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from trmq.client.core.parallel import ask_each
from trmq.errors import TrmqError
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode
from trmq.wire.signature import NONCE

from .routes import Served

ASK_S = 1.0


class StandIns:
    def __init__(self, remoting: RemotingClient) -> None:
        self._remoting = remoting

    async def takes_pops(self, address: str) -> bool:
        """Whether the broker at this address is trmq's. It is asked for a nonce, which is a request that Apache's broker lacks.

        False also without an answer, as from a broker that demands TLS of a proxy without `tls.enable`.
        """
        with suppress(TrmqError):
            conn = await self._remoting.connection(address, timeout=ASK_S)
            return NONCE in (await conn.request(RequestCode.TRMQ_NONCE, timeout=ASK_S)).ext
        return False

    async def checked(self, served: Mapping[str, Served]) -> dict[str, Served]:
        """Ask each slave that stands in. Returns a copy of `served`, with `hides_master` for the groups whose slave must get no pops."""
        takes_pops, _ = await ask_each({group.stand_in for group in served.values() if group.stand_in}, self.takes_pops)
        return {name: group._replace(hides_master=takes_pops.get(group.stand_in) is False) for name, group in served.items()}
