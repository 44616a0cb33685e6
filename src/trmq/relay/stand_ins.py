"""`StandIns`: whether a slave may stand in for its master towards clients whose TLS passes through.

The proxy cannot see their pops, and Apache's slave must get none (see `session`). So unless the slave shows that it is trmq's, these
clients get what they would without a proxy: a route without a master, and no connection at the master's port.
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
        """False also without an answer, as from a broker that demands TLS of a proxy without `tls.enable`."""
        with suppress(TrmqError):
            conn = await self._remoting.connection(address, timeout=ASK_S)
            return NONCE in (await conn.request(RequestCode.TRMQ_NONCE, timeout=ASK_S)).ext
        return False

    async def checked(self, served: Mapping[str, Served]) -> dict[str, Served]:
        takes_pops, _ = await ask_each({group.stand_in for group in served.values() if group.stand_in}, self.takes_pops)
        return {name: group._replace(hides_master=takes_pops.get(group.stand_in) is False) for name, group in served.items()}
